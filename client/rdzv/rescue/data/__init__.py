"""Let the data of a training go on where it was.

passes.py       one pass over an iterable, which can begin in the middle
iterators.py    stands for an iterator that the script advances by itself
samplers.py     what decides the order of a DataLoader
draws.py        the random numbers of a stream; process_draws.py has those of loader processes
batch_marks.py  the fingerprint of a step's input
"""
