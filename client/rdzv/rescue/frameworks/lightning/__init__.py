"""The rescue of Lightning's Trainer. The first line of each module names its topic."""
