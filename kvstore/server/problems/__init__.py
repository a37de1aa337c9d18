"""Builds the list of problems for `GET /v1/cluster?problems=true`, which `kvstore status` and the console show.

`kinds` declares what can be listed. `collector` asks the members for their reports (node/problem_report.py), and
`listing` turns those into the list for one caller. `members`, `quotas` and `tokens` describe the problems. They do no
I/O, and `kvstore status` also uses them for files, etcd and older nodes. `presentation` adds the fields that
the console needs, with the help of `grouping` and `starts`. `availability` judges whether all keys have a majority,
and `cluster_health` words that judgement for `GET /v1/cluster/health` and the console.
"""
