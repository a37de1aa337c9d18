"""Where a request's time went: each node notes what it waits for, and the story is put together when somebody asks."""
