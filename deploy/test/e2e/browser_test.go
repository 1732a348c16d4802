package e2e

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

// browserTab is a browser that shows one page.
type browserTab struct {
	t   *testing.T
	ctx context.Context

	mu       sync.Mutex // guards messages
	messages []string   // errors that the browser reports
}

// openTab shows a page in a browser of its own. Without one the test is skipped, but not in CI.
// Its test must run alone: the browser gives requests up when an interface of the machine comes or goes,
// as in other tests.
func openTab(t *testing.T, url string) *browserTab {
	t.Helper()
	path, err := exec.LookPath("chromium")
	if err != nil {
		const missing = "chromium is not installed, so the page is not tested (Debian: package chromium)"
		if os.Getenv("CI") == "true" {
			t.Fatal(missing)
		}
		t.Skip(missing)
	}
	options := append(slices.Clone(chromedp.DefaultExecAllocatorOptions[:]),
		chromedp.ExecPath(path), chromedp.DisableGPU, chromedp.IgnoreCertErrors,
		chromedp.Flag("disable-quic", true), chromedp.Flag("disable-component-update", true),
		chromedp.Flag("force-prefers-reduced-motion", true)) // without a GPU, animations take much processor time
	if os.Geteuid() == 0 {
		options = append(options, chromedp.NoSandbox)
	}
	ctx, end := chromedp.NewExecAllocator(context.Background(), options...) // the test's context ends before its clean-up
	t.Cleanup(end)
	ctx, end = chromedp.NewContext(ctx)
	t.Cleanup(end)
	b := &browserTab{t: t, ctx: ctx}
	messages := chromedp.Console(ctx)
	go func() { // ends with the browser
		for m, err := range messages {
			if err != nil {
				return
			}
			b.mu.Lock()
			b.messages = append(b.messages, m.String())
			b.mu.Unlock()
		}
	}()
	b.show(url)
	return b
}

func (b *browserTab) show(url string) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, requestTimeout)
	defer cancel()
	err := chromedp.Do(ctx, chromedp.Navigate(url))
	// Chromium gives a page up when an interface of the machine comes or goes, as in other tests.
	for err != nil && strings.Contains(err.Error(), "ERR_NETWORK_CHANGED") {
		err = chromedp.Do(ctx, chromedp.Navigate(url))
	}
	require.NoError(b.t, err)
}

// run runs a script in the page, and returns its value.
func run[T any](b *browserTab, script string) T {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, requestTimeout)
	defer cancel()
	v, err := chromedp.Run(ctx, chromedp.Evaluate[T](script))
	require.NoError(b.t, err, script)
	return v
}

// text returns what a person reads in an element; "" if it is hidden.
func (b *browserTab) text(selector string) string {
	b.t.Helper()
	return run[string](b, fmt.Sprintf("(e => e?.checkVisibility() ? e.innerText : '')(document.querySelector(%q))", selector))
}

// await waits until an element has a text.
func (b *browserTab) await(selector, text string) {
	b.t.Helper()
	for end := time.Now().Add(requestTimeout); !strings.Contains(b.text(selector), text); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			require.FailNow(b.t, "the page does not show "+text, "%s is: %s\nthe page:\n%s\nthe browser: %q", selector, b.text(selector), b.text("body"), b.consoleErrors())
		}
	}
}

// click clicks a button, once it is enabled and nothing covers it. Its label is what a screen reader says, or
// else its text. A script does that in one call: the browser's own search and mouse take much longer.
func (b *browserTab) click(label string) {
	b.t.Helper()
	script := fmt.Sprintf(`[...document.querySelectorAll("button:enabled")].some(e => {
		if ((e.ariaLabel ?? e.textContent.trim()) !== %q || !e.checkVisibility()) return false;
		e.scrollIntoView({ block: "nearest", inline: "nearest" });
		const { x, y, width, height } = e.getBoundingClientRect();
		return e.contains(document.elementFromPoint(x + width / 2, y + height / 2)) && !e.click();
	})`, label)
	for end := time.Now().Add(requestTimeout); !run[bool](b, script); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			require.FailNow(b.t, "the page has no button "+label, "the page:\n%s", b.text("body"))
		}
	}
}

// consoleErrors returns the errors of the browser, such as breaches of the page's own policy.
func (b *browserTab) consoleErrors() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.messages)
}
