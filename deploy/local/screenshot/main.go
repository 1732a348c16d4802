// Command screenshot makes the pictures of README.md. It starts the cluster of go run ./deploy/local,
// kills the primary, and captures the page in a browser. Run it in the root of the repository, on an
// idle machine. It needs chromium.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/sys/wake"
)

const (
	// killDelay is the time before the primary is killed, in which the page's charts fill.
	killDelay = 30 * time.Second
	// totalTimeout bounds everything after the programs are compiled.
	totalTimeout = killDelay + time.Minute
)

func main() {
	dir := flag.String("to", "docs", "`directory` for page-light.png and page-dark.png")
	port := flag.Int("port", 8080, "port of the monitor; the nodes use the two after it")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, *dir, strconv.Itoa(*port))
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "screenshot: "+err.Error())
		os.Exit(1)
	}
}

func run(ctx context.Context, dir, port string) error {
	if _, err := os.ReadDir(dir); err != nil {
		return fmt.Errorf("run this in the root of the repository, or name a directory with -to: %w", err)
	}
	chromium, err := exec.LookPath("chromium")
	if err != nil {
		return fmt.Errorf("install chromium: %w", err)
	}
	bin, err := build.Programs(ctx, "./monitor", "./appnode", "./client", "./deploy/local/launcher")
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, totalTimeout)
	defer cancel()
	// The killed node stays down, because the pictures show that.
	launcher := exec.CommandContext(ctx, filepath.Join(bin, "launcher"), "-port", port, "-respawn", totalTimeout.String())
	launcher.Stdout, launcher.Stderr = os.Stdout, os.Stderr
	launcher.Cancel = func() error { return launcher.Process.Signal(os.Interrupt) }
	if err := launcher.Start(); err != nil {
		return fmt.Errorf("start the cluster: %w", err)
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = launcher.Wait() // it has printed its error
		cancel()            // if the port is taken, the primary of another cluster must not be killed
	}()
	defer func() {
		cancel()
		<-ended
	}()

	if err := wake.Sleep(ctx, time.Second); err != nil {
		return fmt.Errorf("the cluster has ended: %w", err)
	}
	monitor := "127.0.0.1:" + port
	return captureFailover(ctx, chromium, "http://"+monitor+"/", dir, func() error {
		if err := wake.Sleep(ctx, killDelay); err != nil {
			return fmt.Errorf("the cluster has ended: %w", err)
		}
		kill := exec.CommandContext(ctx, filepath.Join(bin, "client"), "-monitor", monitor, "-kill-primary")
		if output, err := kill.CombinedOutput(); err != nil {
			return fmt.Errorf("kill the primary: %w: %s", err, output)
		}
		return nil
	})
}
