apiVersion: v2
name: sagedb
description: A Redis-compatible store, replicated by Raft
version: 0.7.0
appVersion: "0.7.0"
