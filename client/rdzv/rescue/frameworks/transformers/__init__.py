"""The rescue of the Trainer of Hugging Face Transformers. The first line of each module names its topic."""
