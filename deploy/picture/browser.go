package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"

	"understudy.example/pkg/wake"
)

// The browser's window, in its pixels. Each is two of the picture.
const (
	width  = 1180
	height = 1000
)

// recovered is true once the page shows the failover, and the killed node is in sync again.
const recovered = `!document.getElementById("recent").hidden && document.getElementById("state").dataset.health === "well"`

// photograph opens the page, calls fail, and writes the pictures when the cluster has recovered.
func photograph(ctx context.Context, chromium, url, dir string, fail func() error) error {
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
	if err := until(ctx, "the page", func() bool { return chromedp.Do(ctx, chromedp.Navigate(url)) == nil }); err != nil {
		return err
	}
	if err := fail(); err != nil {
		return err
	}
	if err := until(ctx, "the failover on the page", func() bool {
		shown, err := chromedp.Run(ctx, chromedp.Evaluate[bool](recovered))
		return shown && err == nil
	}); err != nil {
		return err
	}
	for _, scheme := range []string{"light", "dark"} {
		if err := save(ctx, scheme, filepath.Join(dir, "page-"+scheme+".png")); err != nil {
			return fmt.Errorf("the %s picture: %w", scheme, err)
		}
	}
	return nil
}

func until(ctx context.Context, what string, there func() bool) error {
	for !there() {
		if err := wake.Sleep(ctx, 200*time.Millisecond); err != nil {
			return fmt.Errorf("wait for %s: %w", what, err)
		}
	}
	return nil
}

// redraw is how long the page takes at most to draw its charts again, in the colours of a new scheme.
const redraw = 2200 * time.Millisecond

// save writes a picture of the page down to the requests. More would push the commands of
// README.md off the first screen.
func save(ctx context.Context, scheme, file string) error {
	media := emulation.SetEmulatedMediaParams{Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}}}
	if _, err := chromedp.Call(ctx, emulation.SetEmulatedMedia, media); err != nil {
		return err
	}
	if err := wake.Sleep(ctx, redraw); err != nil {
		return err
	}
	bottom, err := chromedp.Run(ctx, chromedp.Evaluate[int64](`Math.ceil(document.getElementById("numbers").getBoundingClientRect().bottom) + 16`))
	if err != nil {
		return err
	}
	if err := chromedp.Do(ctx, chromedp.EmulateViewport(width, bottom, chromedp.EmulateScale(2))); err != nil {
		return err
	}
	picture, err := chromedp.Run(ctx, chromedp.CaptureScreenshot())
	if err == nil {
		picture, err = shrink(picture)
	}
	if err != nil {
		return err
	}
	return os.WriteFile(file, picture, 0o644)
}
