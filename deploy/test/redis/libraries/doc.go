// Package libraries runs unmodified Redis libraries through failovers, configured by the code blocks of docs/redis.md.
//
// In testdata, the guide's block replaces the comment GUIDE. The directories django, express, flask, go and php are web
// applications, which listen on $PORT and serve POST requests. One with sessions has these paths:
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
//
// Celery, Laravel and Sidekiq also have the kinds "large-retried" and "large-dead". Both have 5 MB of arguments, and are
// delayed and then retried. A dead job always fails, and counts as completed once the library has given up on it.
//
// The programs in testdata/rails and testdata/laravel perform the action in their arguments, and exit:
//
//	page N    prints three cached items, of which missing ones are stored as "aN", "bN" and "cN"
//	fill      writes 4 MB to the cache
//	hit       counts a request against a rate limit, and prints the count
//	lock      tries to take a lock, and prints "acquired" or "held" (Laravel only)
//	schedule  does the same with the lock of a scheduled task (Laravel only)
package libraries
