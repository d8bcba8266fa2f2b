"""``thinwire bench pipeline``: time stages over links that the kernel shapes, under several plans
and schedules, and compare the step times with predictions."""
