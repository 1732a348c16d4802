# Deb package, for nfpm. The words in capitals are replaced.
name: understudy
arch: ARCH
version: VERSION
section: database
maintainer: The Understudy Authors <understudy@localhost>
description: |-
  key/value store that survives the loss of one of two machines
  A monitor on a small third machine makes the standby the new primary. Or each
  machine has a monitor, and an S3-compatible bucket has the third vote.
  The package has the programs for all machines, and the command line.
license: MIT
depends:
  - passwd
recommends:
  - ca-certificates # for a bucket, and for a webhook with https
disable_globbing: true
contents:
  - {src: TREE/usr, dst: /usr}
  - {dst: /etc/understudy, type: dir, file_info: {mode: 0755}} # postinst creates the settings there
scripts:
  postinstall: SCRIPTS/postinst
  preremove: SCRIPTS/prerm
  postremove: SCRIPTS/postrm
