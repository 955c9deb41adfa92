"""What the tests share. Begin with `nodes.Cluster`."""
