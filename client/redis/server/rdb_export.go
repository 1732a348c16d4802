package server

import (
	"crypto/rand"
	"encoding/hex"
	"slices"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/rdb"
	"understudy.example/pkg/redis/resp"
)

// This file serves redis-cli --rdb, which poses as a replica that wants only the snapshot. A real replica is rejected,
// because it would never receive a change.

// ExportFailure precedes the cause of an export's failure, which is the last that the connection sends. The protocol has no
// place for it, so redis-cli leaves it at the end of the incomplete file.
const ExportFailure = "\r\n-ERR the export has failed: "

var replyNoReplication = resp.Failuref(resp.CodeUnsupported,
	"Understudy cannot have Redis replicas: for a file, run redis-cli --rdb FILE, from Redis 6.2 or later").Routine()

// exportRequest holds what a client has declared with REPLCONF.
type exportRequest struct{ acceptsMark, wantsOnlyFile bool }

// REPLCONF [option value ...]
func (s *session) replconf(args []string) resp.Reply {
	if len(args)%2 == 0 {
		return resp.ReplySyntaxError
	}

	for pair := range slices.Chunk(args[1:], 2) {
		switch ascii.ToLower(pair[0]) {
		case "capa":
			s.export.acceptsMark = s.export.acceptsMark || ascii.EqualFold(pair[1], "eof")
		case "rdb-only":
			s.export.wantsOnlyFile = pair[1] == "1"
		default:
			return replyNoReplication
		}
	}
	return resp.ReplyOK
}

// SYNC
//
// The file's size is unknown in advance, so a random mark precedes and follows it.
func (d *dispatcher) sync([]string) resp.Reply {
	if request := d.session.export; !request.acceptsMark || !request.wantsOnlyFile {
		return replyNoReplication
	}

	var random [rdb.MarkBytes / 2]byte
	_, _ = rand.Read(random[:]) // It never returns an error.
	mark := hex.EncodeToString(random[:])

	out := d.session.out
	hasBegun := false
	write := func(chunk []byte) error {
		if !hasBegun { // Until now, a failure could be an ordinary reply.
			hasBegun = true
			_ = out.writeRaw([]byte("$EOF:" + mark + "\r\n")) // The next write returns the error too.
		}
		return out.writeRaw(chunk)
	}

	err := d.pipeline.cluster.Export(d.session.ctx, engine.ExportTarget{Request: d.pipeline.useCluster, Write: write})
	if err != nil {
		d.server.options.Log.Warn().Err(err).Msg("failed to send an RDB file")
	}
	switch {
	case !hasBegun:
		return resp.ReplyForError(err)
	case err != nil:
		_ = out.writeRaw([]byte(ExportFailure + err.Error()))
	default:
		_ = out.writeRaw([]byte(mark))
	}

	d.session.closing = true
	return responded{}
}
