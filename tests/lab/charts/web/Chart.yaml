apiVersion: v2
name: web
description: A web server that answers with `message`, and with the file /code if its image has one.
version: 1.0.0
