"""One module per promise. Each has `check(history, ...) -> Judgement`; kvstore.tools.verify.judge runs those that
apply."""
