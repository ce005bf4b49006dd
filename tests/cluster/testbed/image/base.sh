#!/bin/bash
# base.sh OUT.tar WORK RELEASE PYTHON [MIRROR]: the root file system of a stand-in for the Dockerfile's base image, as a tar.
#
# There is no registry here to pull the real one from. What matters to a Dockerfile is Debian underneath, Python
# in /usr/local with its pip, and site-packages in /usr/local/lib/python3.X. Debian does not package this version of
# Python, so the interpreter comes from conda-forge.
#
# Run in a mount namespace of its own (`unshare --mount`): what debootstrap mounts vanishes with the process, however
# it ends.
set -euo pipefail
out=$1 root=$2/root release=$3 python=$4 mirror=${5:-}
mkdir -p "$2"

debootstrap --variant=minbase --include=ca-certificates,netbase,tzdata "$release" "$root" ${mirror:+"$mirror"}
in_root() { chroot "$root" /usr/bin/env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 "$@"; }
rm -r "${root:?}/usr/local"
MAMBA_REGISTER_ENVS=false micromamba create --quiet --yes --override-channels --channel=conda-forge \
  --root-prefix="$2/mamba" --prefix="$root/usr/local" --relocate-prefix=/usr/local "python=$python" pip
in_root python3 -c 'import sys, ssl, sqlite3, ctypes; assert sys.prefix == "/usr/local", sys.prefix'
in_root pip --version
# Where a build mounts the machine's pip configuration and download cache: were these places missing here, each build
# would leave them behind, empty, in a layer of its image.
in_root touch /etc/pip.conf
in_root mkdir /var/cache/testbed
# What an image has no use for.
in_root bash -c 'rm -rf /var/cache/apt/archives/*.deb /var/cache/apt/*.bin /var/lib/apt/lists/* /var/log/* /tmp/* \
  /usr/share/doc/* /usr/share/man/* /usr/share/info/* /usr/share/locale/* /usr/local/{conda-meta,include,man}'
# The official image has no bytecode; this one keeps it, because each RUN of a build starts pip.
tar -C "$root" --numeric-owner --one-file-system --exclude=./proc/* --exclude=./sys/* --exclude=./dev/* -cf "$out" .
rm -rf "$root"
