"""What a run says of itself: before, during and after training."""
