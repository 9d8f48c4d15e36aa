"""What the lines of Postfix's tables match, in the terms of rules. No I/O."""
