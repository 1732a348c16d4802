# nfpm configuration for the Debian package. Uppercase words are placeholders.
name: understudy
arch: ARCH
version: VERSION
section: database
maintainer: The Understudy Authors <understudy@localhost>
description: |-
  key/value store that survives the loss of one of two machines
  A monitor on a small third machine promotes the standby to primary. Alternatively,
  each machine runs a monitor, and an S3-compatible bucket acts as the tiebreaker.
  This package contains the daemons for all machines and the command-line client.
  Its guides are in /usr/share/understudy/docs.
license: MIT
depends:
  - passwd
recommends:
  - ca-certificates # for tiebreaker buckets, S3 backups and HTTPS webhooks
  - redis-tools # for understudy redis cli
disable_globbing: true
contents:
  - {src: TREE/usr, dst: /usr}
  - {dst: /etc/understudy, type: dir, file_info: {mode: 0755}} # postinst creates the settings files here
scripts:
  preinstall: SCRIPTS/preinst
  postinstall: SCRIPTS/postinst
  preremove: SCRIPTS/prerm
  postremove: SCRIPTS/postrm
