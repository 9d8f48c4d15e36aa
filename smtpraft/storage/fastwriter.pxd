# Cython types for fastwriter.py. The pure-Python implementation does not use this file.
# Its class extends a Python class, so it has none: compiling it keeps the interpreter out of each finished write.
