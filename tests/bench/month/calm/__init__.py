"""`python -m tests.bench month --calm`: events that stock torchrun sits out, under it and at each kind of endpoint."""
