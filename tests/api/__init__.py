"""What scripts call, and the callbacks for trainers."""
