package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"

	"understudy.example/pkg/sys/wake"
)

// The size of the browser's window, in CSS pixels. The pictures have twice this resolution.
const (
	width  = 1180
	height = 1000
)

// failedOver is a JavaScript expression. It is true while the page shows the killed node, and how long clients waited.
const failedOver = `document.getElementById("health").textContent.endsWith(" is down") &&
	document.getElementById("recent-wait").textContent.startsWith("Clients waited")`

// asDescribed is a JavaScript expression. It is true if the page shows what README.md says of the picture.
const asDescribed = failedOver + ` && document.getElementById("line").textContent.includes(" 0 failed")`

// captureFailover opens the page, calls killPrimary, and waits until the page shows the failover. It then writes a
// light and a dark picture to dir. It writes neither unless both were captured.
func captureFailover(ctx context.Context, chromium, url, dir string, killPrimary func() error) error {
	options := append(slices.Clone(chromedp.DefaultExecAllocatorOptions[:]),
		chromedp.ExecPath(chromium), chromedp.DisableGPU, chromedp.Flag("disable-component-update", true))
	if os.Geteuid() == 0 {
		options = append(options, chromedp.NoSandbox)
	}
	ctx, end := chromedp.NewExecAllocator(ctx, options...)
	defer end()
	ctx, end = chromedp.NewContext(ctx)
	defer end()
	if err := chromedp.Do(ctx, chromedp.EmulateViewport(width, height, chromedp.EmulateScale(2))); err != nil {
		return fmt.Errorf("start the browser: %w", err)
	}
	if err := waitFor(ctx, "the page", func() bool { return chromedp.Do(ctx, chromedp.Navigate(url)) == nil }); err != nil {
		return err
	}
	if err := killPrimary(); err != nil {
		return err
	}
	if err := waitFor(ctx, "the failover on the page", func() bool {
		shown, err := chromedp.Run(ctx, chromedp.Evaluate[bool](failedOver))
		return shown && err == nil
	}); err != nil {
		return err
	}
	light, err := capture(ctx, "light")
	if err != nil {
		return fmt.Errorf("the light picture: %w", err)
	}
	dark, err := capture(ctx, "dark")
	if err != nil {
		return fmt.Errorf("the dark picture: %w", err)
	}
	return errors.Join(
		os.WriteFile(filepath.Join(dir, "page-light.png"), light, 0o644),
		os.WriteFile(filepath.Join(dir, "page-dark.png"), dark, 0o644),
	)
}

func waitFor(ctx context.Context, what string, done func() bool) error {
	for !done() {
		if err := wake.Sleep(ctx, 200*time.Millisecond); err != nil {
			return fmt.Errorf("wait for %s: %w", what, err)
		}
	}
	return nil
}

// redrawDelay is how long the page takes at most to draw its charts again, in the colours of a new scheme.
const redrawDelay = 2200 * time.Millisecond

// capture returns a PNG picture of the page in a colour scheme, down to the counts of requests. A taller picture
// would push the commands of README.md off the first screen.
func capture(ctx context.Context, scheme string) ([]byte, error) {
	media := emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{
			{Name: "prefers-color-scheme", Value: scheme}, {Name: "prefers-reduced-motion", Value: "reduce"},
		},
	}
	if _, err := chromedp.Call(ctx, emulation.SetEmulatedMedia, media); err != nil {
		return nil, err
	}
	if err := wake.Sleep(ctx, redrawDelay); err != nil {
		return nil, err
	}
	const belowNumbers = `Math.ceil(document.getElementById("numbers").getBoundingClientRect().bottom)`
	bottom, err := chromedp.Run(ctx, chromedp.Evaluate[int64](belowNumbers))
	if err != nil {
		return nil, err
	}
	if err := chromedp.Do(ctx, chromedp.EmulateViewport(width, bottom, chromedp.EmulateScale(2))); err != nil {
		return nil, err
	}
	picture, err := chromedp.Run(ctx, chromedp.CaptureScreenshot())
	if err != nil {
		return nil, err
	}
	switch same, err := chromedp.Run(ctx, chromedp.Evaluate[bool](asDescribed)); {
	case err != nil:
		return nil, err
	case !same:
		return nil, errors.New("a request has failed, or the page has changed: try again on an idle machine")
	}
	return shrink(picture)
}
