apiVersion: v2
name: starling
description: A service mesh without a control plane, for pods, VMs and bare metal
version: 0.5.0
appVersion: 0.5.0
# Native sidecars, the node's name in tokens, and the `sleep` hook.
kubeVersion: ">=1.30.0-0"
