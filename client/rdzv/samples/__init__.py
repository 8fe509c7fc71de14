"""The places of these classes in stored pickles. None of our modules imports them."""
