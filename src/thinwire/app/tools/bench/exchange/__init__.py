"""``thinwire bench exchange``: measure how long replicas take to average over a shaped link."""
