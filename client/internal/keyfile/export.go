package keyfile

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"regexp"

	"understudy.example/pkg/kv"
)

// This file parses etcd and Consul exports.

// errExportTooLarge rejects an export that would need several transactions, because a failure between them would leave
// a partial import.
var errExportTooLarge = errors.New("an update is limited to 8 MiB of keys and values, plus 40 bytes of overhead " +
	"per key: split the export with etcdctl get --prefix P -w json or consul kv export P. " +
	"For etcd, etcdctl make-mirror has no size limit")

var errEmptyExport = errors.New("the export has no keys: check its prefix")

// parseExport parses data with read and returns the resulting update.
func parseExport(read func(*pairs, []byte) error, data []byte, tooLarge bool) (Update, error) {
	if tooLarge {
		return Update{}, errExportTooLarge
	}
	p := newPairs()
	if err := read(p, data); err != nil {
		return Update{}, err
	}
	u := p.update()
	if u.Txn.Size() > kv.MaxTxn {
		return Update{}, errExportTooLarge
	}
	return u, nil
}

// decodeExport decodes JSON strictly. It rejects anything that would be silently ignored or replaced: unknown or
// duplicate fields, invalid UTF-8, and trailing values.
func decodeExport(data []byte, dst any) error {
	if !jsontext.Value(data).IsValid() {
		return errors.New("invalid JSON: the file may be truncated or contain several exports. Export it again")
	}
	if hasLongList(data) {
		return errExportTooLarge
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(dst)
	if typeErr, ok := errors.AsType[*json.UnmarshalTypeError](err); ok { // its message exposes Go type names
		err = fmt.Errorf("unexpected %s at byte %d", truncate(typeErr.Value), typeErr.Offset)
	}
	if err != nil {
		return fmt.Errorf("unrecognized JSON structure (%w): %w", err, errUnsupportedJSON)
	}
	return nil
}

// maxExportKeys exceeds the number of keys that fit in one write, given 40 bytes of overhead per key.
const maxExportKeys = kv.MaxTxn / 40

// hasLongList reports whether data, which must be valid JSON, contains an array of more than [maxExportKeys] items.
// Decoding millions of items such as {} would allocate gigabytes.
func hasLongList(data []byte) bool {
	tokens := jsontext.NewDecoder(bytes.NewBuffer(data))
	for {
		if _, err := tokens.ReadToken(); err != nil {
			return false
		}
		if kind, length := tokens.StackIndex(tokens.StackDepth()); kind == '[' && length > maxExportKeys {
			return true
		}
	}
}

// setExported adds an exported key and rejects duplicates.
func setExported(p *pairs, key string, value []byte) error {
	err := p.set(key, string(value))
	if len(p.replaced) > 0 {
		return fmt.Errorf("duplicate key %s in the export: remove one", kv.Quote(key))
	}
	return err
}

// etcdHeader matches an etcd response header, which never appears in the output of -get-state.
var etcdHeader = regexp.MustCompile(`"header"\s*:\s*\{\s*"(cluster_id|member_id|revision|raft_term)"`)

// etcdExport is the output of "etcdctl get -w json", which omits zero and empty fields.
type etcdExport struct {
	Header json.RawMessage `json:"header"`
	KVs    []struct {
		Key            []byte          `json:"key"`
		Value          []byte          `json:"value"`
		Lease          json.RawMessage `json:"lease"` // a number, or a string with --hex
		CreateRevision json.RawMessage `json:"create_revision"`
		ModRevision    json.RawMessage `json:"mod_revision"`
		Version        json.RawMessage `json:"version"`
	} `json:"kvs"`
	More  bool  `json:"more"`
	Count int64 `json:"count"` // total number of keys in the range
}

// readEtcd parses an etcd export. Leased keys are skipped: the export does not include their TTL, and a lock or leader
// key that never expired would block its application.
func readEtcd(p *pairs, data []byte) error {
	var export etcdExport
	if err := decodeExport(data, &export); err != nil {
		return err
	}
	if export.More || export.Count > int64(len(export.KVs)) {
		return fmt.Errorf("the etcd export contains only %d of its %d keys: export it again, without --limit",
			len(export.KVs), export.Count)
	}
	var leased []string
	hasValue := false
	for _, entry := range export.KVs {
		hasValue = hasValue || len(entry.Value) > 0
		if len(bytes.Trim(entry.Lease, `"0x`)) > 0 {
			leased = append(leased, string(entry.Key))
		} else if err := setExported(p, string(entry.Key), entry.Value); err != nil {
			return err
		}
	}
	switch {
	case len(export.KVs) == 0:
		return errEmptyExport
	case !hasValue: // an empty value is indistinguishable from an omitted one
		return errors.New("the etcd export contains no values: export it again, without --keys-only. " +
			"If all values are empty, write the keys as key= lines")
	case len(p.values) == 0:
		return errors.New("all keys in the etcd export have a lease and would never expire here: " +
			"let their applications recreate them")
	}
	p.addNote("skipped keys with an etcd lease, because they would never expire", leased)
	return nil
}

// consulEntry is an element of the output of "consul kv export". The first three fields are always present.
type consulEntry struct {
	Key       *string `json:"key"`
	Flags     *uint64 `json:"flags"`
	Value     *[]byte `json:"value"`
	Namespace string  `json:"namespace"`
	Partition string  `json:"partition"`
}

// readConsul parses a Consul export. Folders are ordinary keys with empty values, and are imported as such.
func readConsul(p *pairs, data []byte) error {
	var export []consulEntry
	if err := decodeExport(data, &export); err != nil {
		return err
	}
	if len(export) == 0 {
		return errEmptyExport
	}
	var flagged, scoped []string
	for i, entry := range export {
		// Without this check, an unrelated list of keys and values could be accepted and misread as base64.
		if entry.Key == nil || entry.Flags == nil || entry.Value == nil {
			return fmt.Errorf(`list item %d is missing "key", "flags" or "value": %w`, i+1, errUnsupportedJSON)
		}
		if err := setExported(p, *entry.Key, *entry.Value); err != nil {
			return err
		}
		if *entry.Flags != 0 {
			flagged = append(flagged, *entry.Key)
		}
		if entry.Namespace != "" || entry.Partition != "" {
			scoped = append(scoped, *entry.Key)
		}
	}
	p.addNote("imported values without their Consul flags", flagged)
	p.addNote("imported values without their Consul namespaces and partitions", scoped)
	return nil
}
