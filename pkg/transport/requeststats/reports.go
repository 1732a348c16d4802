package requeststats

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/transport/wire"
)

const (
	// reportSteps is the number of intervals into which [Reports] divides its one-hour sliding window.
	reportSteps = 12
	// maxReports limits the number of users listed. Those with the most failures take precedence.
	maxReports = 10
)

// Reports stores, per user, what the Go library has reported to one monitor in the last hour. These reports cannot be
// verified, so each is attributed to its user. The zero value is ready to use and safe for concurrent use.
type Reports struct {
	mu    sync.Mutex // guards steps
	steps [reportSteps]reportStep
}

// reportStep holds five minutes of reports. Its size is bounded because only existing users can report.
type reportStep struct {
	start  time.Time
	byUser map[string]wire.ClientReport
}

// Add records a report from user.
func (r *Reports) Add(user string, w wire.ClientReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.steps[0].start) >= time.Hour/reportSteps {
		copy(r.steps[1:], r.steps[:])
		r.steps[0] = reportStep{start: time.Now(), byUser: map[string]wire.ClientReport{}}
	}
	addReport(r.steps[0].byUser, user, w)
}

// Read merges the last hour's reports with others, and returns them sorted by descending failure count.
func (r *Reports) Read(others ...wire.UserReport) []wire.UserReport {
	sums := map[string]wire.ClientReport{}
	for _, other := range others {
		addReport(sums, other.User, other.ClientReport)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, step := range r.steps {
		if time.Since(step.start) < time.Hour {
			for user, w := range step.byUser {
				addReport(sums, user, w)
			}
		}
	}
	var all []wire.UserReport
	for user, sum := range sums {
		all = append(all, wire.UserReport{User: user, ClientReport: sum})
	}
	slices.SortFunc(all, func(a, b wire.UserReport) int {
		return cmp.Or(cmp.Compare(b.Failed, a.Failed), cmp.Compare(b.LongestUS, a.LongestUS), strings.Compare(a.User, b.User))
	})
	return all[:min(len(all), maxReports)]
}

func addReport(sums map[string]wire.ClientReport, user string, w wire.ClientReport) {
	sums[user] = wire.ClientReport{Failed: sums[user].Failed + w.Failed, LongestUS: max(sums[user].LongestUS, w.LongestUS)}
}

// ReportText returns a line such as "Client-side requests of user shop: 3 failed, longest 74 ms".
func ReportText(r wire.UserReport) string {
	return fmt.Sprintf("Client-side requests of user %s: %s failed, longest %s ms",
		r.User, withCommas(r.Failed), withCommas(milliseconds(r.LongestUS)))
}
