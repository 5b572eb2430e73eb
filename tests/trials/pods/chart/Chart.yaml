apiVersion: v2
name: site
description: A web server that serves the release's revision from a ConfigMap.
version: 1.0.0
