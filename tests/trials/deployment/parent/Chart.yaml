apiVersion: v2
name: shop
description: A parent chart whose application becomes ready only once its user works
version: 1.0.0
dependencies: [{name: plinth, version: "*"}]
