"""``thinwire bench exchange``: what replicas take to average over a shaped link."""
