package keyfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"

	"github.com/go-json-experiment/json/jsontext"

	"understudy.example/pkg/kv"
)

// This file reads the exports of etcd and Consul.

// errExportTooLarge refuses an export that needs several transactions. After a failure between two of them, the map
// would have a part of the keys.
var errExportTooLarge = errors.New("an update is limited to 8 MiB of keys and values, plus 40 bytes of overhead " +
	"per key: split the export with etcdctl get --prefix P -w json or consul kv export P. " +
	"For etcd, etcdctl make-mirror has no size limit")

var errEmptyExport = errors.New("the export has no keys: check its prefix")

// parseExport returns the update for the export that read reads.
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

// decodeExport decodes JSON, and refuses all that would be ignored or replaced: unknown fields, a field that is given
// twice, text that is not UTF-8, and a second value.
func decodeExport(data []byte, to any) error {
	if !jsontext.Value(data).IsValid() {
		return errors.New("invalid JSON: the file may be truncated or contain several exports. Export it again")
	}
	if hasLongList(data) {
		return errExportTooLarge
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(to)
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok { // Its text has the names of Go's types.
		err = fmt.Errorf("unexpected %s at byte %d", shorten(wrong.Value), wrong.Offset)
	}
	if err != nil {
		return fmt.Errorf("unrecognized JSON structure (%w): %w", err, errOtherJSON)
	}
	return nil
}

// maxExportKeys is more than fit into one write, where each key counts 40 bytes more.
const maxExportKeys = kv.MaxTxn / 40

// hasLongList reports whether valid JSON has a list of more than [maxExportKeys] items. To decode millions of items
// such as {} would take gigabytes.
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

// setExported adds a key of an export, which has each key once.
func setExported(p *pairs, key string, value []byte) error {
	err := p.set(key, string(value))
	if len(p.replaced) > 0 {
		return fmt.Errorf("duplicate key %s in the export: remove one", kv.Quote(key))
	}
	return err
}

// etcdHeader matches the header of an answer of etcd. The JSON of -get-state has no such object.
var etcdHeader = regexp.MustCompile(`"header"\s*:\s*\{\s*"(cluster_id|member_id|revision|raft_term)"`)

// etcdExport is what "etcdctl get -w json" prints. It leaves out fields that are zero or empty.
type etcdExport struct {
	Header json.RawMessage `json:"header"`
	KVs    []struct {
		Key            []byte          `json:"key"`
		Value          []byte          `json:"value"`
		Lease          json.RawMessage `json:"lease"` // a number, or with --hex a string
		CreateRevision json.RawMessage `json:"create_revision"`
		ModRevision    json.RawMessage `json:"mod_revision"`
		Version        json.RawMessage `json:"version"`
	} `json:"kvs"`
	More  bool  `json:"more"`
	Count int64 `json:"count"` // of all keys in the range
}

// readEtcd reads an export of etcd. It leaves out keys with a lease. The export does not have their time, and a lock or
// a leader's key that never ends would block its application.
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
	case !hasValue: // An empty value looks the same as one that was not exported.
		return errors.New("the etcd export contains no values: export it again, without --keys-only. " +
			"If all values are empty, write the keys as key= lines")
	case len(p.values) == 0:
		return errors.New("all keys in the etcd export have a lease and would never expire here: " +
			"let their applications recreate them")
	}
	p.note("skipped keys with an etcd lease, because they would never expire", leased)
	return nil
}

// consulEntry is an item of the list that "consul kv export" prints. It always has the first three fields.
type consulEntry struct {
	Key       *string `json:"key"`
	Flags     *uint64 `json:"flags"`
	Value     *[]byte `json:"value"`
	Namespace string  `json:"namespace"`
	Partition string  `json:"partition"`
}

// readConsul reads an export of Consul. A folder is an ordinary key there, with an empty value, and stays one.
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
		// Without this check, another list of keys and values could pass, and its text would be taken for base64.
		if entry.Key == nil || entry.Flags == nil || entry.Value == nil {
			return fmt.Errorf(`list item %d is missing "key", "flags" or "value": %w`, i+1, errOtherJSON)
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
	p.note("imported values without their Consul flags", flagged)
	p.note("imported values without their Consul namespaces and partitions", scoped)
	return nil
}
