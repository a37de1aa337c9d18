"""Browser tests of the tasks that an operator does in the web console."""
