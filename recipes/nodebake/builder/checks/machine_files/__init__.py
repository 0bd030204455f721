"""Check the files that an operator adds to machines, with the parsers and programs that will read them."""
