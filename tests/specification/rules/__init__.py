"""The rules of the state machine, in one class for each area of the product."""
