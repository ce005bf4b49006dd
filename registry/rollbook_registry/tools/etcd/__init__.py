"""Bootstraps the etcd cluster that the Helm chart installs.

The ``rollbook-etcd`` command (`cli`) runs before etcd starts. It issues TLS certificates
(`certificate_authority`), decides whether to form a new cluster or join an existing one (`joining`), makes
any necessary membership changes (`members`), and writes etcd's configuration file.
"""
