"""What is wrong with the cluster and its mail. `findings` and `certificates` also serve `smtpraft check`."""
