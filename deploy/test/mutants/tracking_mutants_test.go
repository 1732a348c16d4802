package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

func TestRedisTrackingMutants(t *testing.T) {
	const (
		tracking = "./client/redis/tracking"
		pipeline = redisServer + "/pipeline.go"
		tracker  = redisServer + "/tracker.go"
	)

	caughtBy(t, tracking, "TestTracking_",
		mutant.One("an overtaking invalidation is repeated", tracking+"/table.go", "notify(overtaken)", ""),
		mutant.One("a watch that ends invalidates its keys", tracking+"/table.go", "contains, t.invalidateLocked", "contains, t.removeLocked"),
		mutant.One("an evicted key is invalidated", tracking+"/table.go", "t.invalidateLocked([]entry{victim})", "t.removeLocked([]entry{victim})"),
		mutant.One("an idle watch proves nothing", tracking+"/watch.go", "w.request.After >= target", "true || w.request.After >= target"),
		mutant.One("a needless watch ends", tracking+"/watch.go", "for isNeeded() {", "for true {"),
		mutant.One("a write invalidates before it replies", pipeline, "p.server.tracking.Bytes() > 0", "false"),
		mutant.One("so does a flush", redisServer+"/handlers.go", "defer d.server.tracking.InvalidateAll()", ""),
		mutant.One("a connection closes with its target", tracker, "t.out.disconnect()", ""),
		mutant.One("its target learns when it closes", tracker, "t.targetID == t.id", "true"),
		mutant.One("no message is taken for a reply", redisServer+"/subscriber.go", "!resp3 && s.registered == 0", "false"))
}
