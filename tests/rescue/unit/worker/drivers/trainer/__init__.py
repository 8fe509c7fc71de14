"""A trainer that replays a step."""
