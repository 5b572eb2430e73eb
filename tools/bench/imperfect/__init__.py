"""The part `imperfect` of `make bench`: Plinth and etcd on faulty or overloaded machines.

`scenarios` defines the rows and their targets. Each row runs as a `trial` in namespaces of its own, which starts one of
the `systems` on three `machines`. A `ledger` client measures it, beside the fault or one of the `bursts`. `report`
compares the resulting `figures`.
"""
