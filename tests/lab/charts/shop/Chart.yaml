apiVersion: v2
name: shop
description: A web server that answers with `message`. Another `port` than 8080, or a `hookExitCode`, breaks an upgrade.
version: 1.0.0
