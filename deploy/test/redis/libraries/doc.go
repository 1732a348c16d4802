// Package libraries runs unmodified Redis libraries through failovers, configured by the code blocks of docs/redis.md.
//
// Each directory in testdata, except queues and rejections, is a web application, in which the guide's block replaces
// the comment GUIDE. It listens on $PORT, and serves POST requests. One with sessions has these paths:
//
//	/login?user=NAME  starts a session, and responds "ok"
//	/visit            responds "NAME N" to the session's Nth visit, or "anonymous"
//	/logout           deletes the session, and responds "ok"
//
// A counter is a path that responds N to the Nth request from any client.
//
// Each program in testdata/queues connects to $REDIS_URL, and takes one argument:
//
//	produce  enqueues a job for each line "ID KIND" of its input, and prints "ok" or the error
//	work     runs jobs, and appends their IDs to the file "completed"
//
// KIND is "plain", "delayed" or "retried". The first attempt of a retried job fails.
package libraries
