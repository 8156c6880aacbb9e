apiVersion: v2
name: dynamis
description: Amazon's Dynamo, speaking the Redis protocol
type: application
version: 0.9.0
appVersion: 0.9.0
# The scale-down guard is a ValidatingAdmissionPolicy.
kubeVersion: ">=1.30.0-0"
