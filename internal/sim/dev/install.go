package dev

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"path"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/image"
	"muster.internal/internal/sys/ctxtime"
)

const cloudImage = "simulated-cloud"

func addCloudImage(ctx context.Context, f api.Fleet) error {
	disk := &api.DiskImage{Size: 3 << 30, Digest: image.DigestOf(nil), Firmware: []string{"bios", "uefi"}, EFIVolume: "1A2B-3C4D"}
	_, err := uploadImage(ctx, f, api.Image{Name: cloudImage, Kind: api.CloudImage, Variants: []api.ImageVariant{{Arch: "amd64", Disk: disk}}}, image.DiskRole)
	return err
}

// fetchImage downloads and verifies a cloud image without keeping it, since it can be a real one.
func (w *wire) fetchImage(ctx context.Context, args agent.Args, f api.ImageFile) error {
	dir, _ := path.Split(args.Keys)
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, dir+"file/"+strings.TrimPrefix(f.Digest, "sha256:"), nil)
	if err != nil {
		return err
	}
	response, err := w.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, response.Body); err != nil {
		return err
	}
	if fmt.Sprintf("sha256:%x", hash.Sum(nil)) != f.Digest {
		return fmt.Errorf("the booter answered %s without the image", response.Status)
	}
	return nil
}

// runInstalledSystem runs a machine that the booter sent to its disk.
func (m *machine) runInstalledSystem(ctx context.Context, address netip.Addr) error {
	m.mu.Lock()
	m.address, m.image = address.String(), ""
	credential, err := m.hw.BootDisk()
	m.mu.Unlock()
	if err != nil {
		return err
	}
	m.emitf(StageNode, "booted from its disk, authenticating")
	return m.runAgent(ctx, credential, false)
}

// awaitBooter stands for the firmware's self-test, which on a server takes far longer than a changed
// boot record needs to reach the booter. Without it, a machine that is restarted just after a
// factory reset would be sent to its old system.
func (d *Dev) awaitBooter(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	dir := d.booter.Directory()
	f, err := d.feed.Feed(ctx, "dev", dir.Seq(), 0)
	for err == nil && len(f.Records) > 0 && dir.Seq() < f.Seq {
		if err = ctxtime.Sleep(ctx, 20*time.Millisecond); err == nil {
			f, err = d.feed.Feed(ctx, "dev", dir.Seq(), 0)
		}
	}
}
