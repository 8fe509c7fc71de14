"""When the state is read, and what resumes."""
