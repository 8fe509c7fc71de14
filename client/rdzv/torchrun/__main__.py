"""`python -m rdzv.torchrun`: torchrun with our backend registered."""

from rdzv.torchrun import main

if __name__ == "__main__":
    main()
