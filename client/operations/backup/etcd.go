package backup

import (
	"bytes"
	"errors"
)

// An etcd snapshot is a bbolt file, whose magic number follows the first page header.
const (
	boltMagic       = "\xed\xda\x0c\xed"
	boltMagicOffset = 16
)

// RejectEtcdSnapshot returns an error with migration instructions if first is the start of an etcd snapshot. It
// requires the first 20 bytes of the file and returns nil if given fewer.
func RejectEtcdSnapshot(first []byte) error {
	if len(first) < boltMagicOffset || !bytes.HasPrefix(first[boltMagicOffset:], []byte(boltMagic)) {
		return nil
	}
	return errors.New("file appears to be an etcd snapshot, which only etcd can read: " +
		"run etcdutl snapshot restore and start etcd on the result. Then run etcdctl get --prefix '' -w json > keys.json " +
		"and understudy -update -file keys.json, or for more than 8 MiB etcdctl make-mirror with an address of this cluster")
}
