"""Code that `lock` and `elect` share."""
