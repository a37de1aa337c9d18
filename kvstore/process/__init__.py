"""What the client needs to know about its process: forks, signals that interrupt a call, and monkey patching."""
