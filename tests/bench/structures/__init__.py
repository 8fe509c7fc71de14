"""What --rescue adds to trainings that have real structures and narrow tensors."""
