"""The part `patterns` of `make bench`: skewed loads on Plinth and on etcd.

`loads` defines the patterns. Each gets a `session`, which calls the `servers` and measures a `row` for each figure.
`report` compares the rows of the two systems.
"""
