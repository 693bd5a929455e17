package host

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/stall"
	"muster.internal/internal/testbed/expect"
)

func TestOnlyAPlannedDiskThatCompletesNothingEndsASetup(t *testing.T) {
	for name, c := range map[string]struct {
		planned           string // the serial number
		inFlight, perHalf int    // the outstanding requests, and those completed in half of setupDiskTimeout
		wantErr           string
	}{
		"hanging":     {planned: "DISK-A", inFlight: 3, wantErr: "the disk /dev/vda"},
		"slow":        {planned: "DISK-A", inFlight: 3, perHalf: 1},
		"idle":        {planned: "DISK-A"},
		"not planned": {planned: "DISK-B", inFlight: 3},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sys := t.TempDir()
				dir := filepath.Join(sys, "block/vda")
				expect.NoError(t, "MkdirAll", os.MkdirAll(filepath.Join(dir, "device"), 0o755))
				hosttest.PutText(t, dir, "size", "2048")
				hosttest.PutText(t, dir, "serial", "DISK-A")
				ctx, cancel := context.WithTimeout(t.Context(), 5*setupDiskTimeout)
				defer cancel()
				go func() {
					// Pacing: this is the disk, which completes requests at a steady rate.
					for writes := 0; ctx.Err() == nil; writes += c.perHalf {
						hosttest.PutText(t, dir, "stat", fmt.Sprintf("9 0 0 0 %d 0 0 0 %d 0 0 0 0 0 0 0 0", writes, c.inFlight))
						ctxtime.Sleep(ctx, setupDiskTimeout/2+time.Millisecond)
					}
				}()
				system := &hardware.System{Sys: os.DirFS(sys), Proc: os.DirFS(sys), Dev: "/dev"}
				err := awaitHangingDisk(ctx, system, []api.Disk{{Serial: c.planned, Transport: "virtio"}})
				if c.wantErr == "" {
					expect.NoError(t, "awaitHangingDisk", err)
				} else {
					expect.Error(t, "awaitHangingDisk", err, c.wantErr)
				}
			})
		})
	}
}

func TestSetupWhoseDiskHangsReportsThat(t *testing.T) {
	ctx, end := context.WithCancelCause(t.Context())
	end(fmt.Errorf("the disk /dev/vda %w", stall.ErrNoAnswer))
	reply := runScript(ctx, io.Discard, busclient.Message{Script: "#!/bin/sh\nexec sleep 600\n"}, nil)
	reason, _ := setup.ParseFailure(reply.Stdout)
	expect.Equal(t, "the exit status", reply.ExitStatus, 1)
	expect.Equal(t, "the reason", reason, "the disk /dev/vda does not answer")
}
