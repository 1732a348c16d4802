package understudy_test

import (
	"context"
	"fmt"
	"log"

	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// This example claims a job by moving it to another key. Two workers have read the job, but only one succeeds.
func ExampleIf() {
	cluster := understudytest.Start(nil)
	defer cluster.Close()
	c, err := understudy.Open(cluster.Options())
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ctx := context.Background()
	if _, err := c.Put(ctx, "waiting/7", []byte("resize")); err != nil {
		log.Fatal(err)
	}
	job, err := c.Get(ctx, "waiting/7")
	if err != nil {
		log.Fatal(err)
	}
	for _, worker := range []string{"first", "second"} {
		moved, err := c.Txn(ctx, understudy.
			If(understudy.Unchanged(job.Key, job.Revision), understudy.Absent("running/7")).
			Then(understudy.Delete(job.Key), understudy.Put("running/7", job.Value)))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("the %s worker has the job: %t\n", worker, moved.Succeeded)
	}
	fmt.Println(c.State(ctx))
	// Output:
	// the first worker has the job: true
	// the second worker has the job: false
	// map[running/7:resize] <nil>
}
