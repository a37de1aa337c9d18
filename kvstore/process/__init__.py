"""What concerns a whole process: forks, signals that interrupt a call, monkey patching, and keys in its log."""
