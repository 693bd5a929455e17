package bootcmd

import (
	"context"
	"fmt"
	"io"
	"net/netip"
	"os"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/proto/capture"
)

// explainCapture prints an explanation of a packet capture.
func explainCapture(ctx context.Context, a *cmdutil.App, o explainFlags) error {
	w, err := readCapture(ctx, a, o)
	if err != nil {
		return err
	}
	if err := a.PrintResult(w, func(out io.Writer) { printCapture(a, out, w) }); err != nil {
		return err
	}
	return incompleteCaptureError(w)
}

// replayCapture re-evaluates the requests in a packet capture.
func replayCapture(ctx context.Context, a *cmdutil.App, o explainFlags) error {
	w, err := readCapture(ctx, a, o)
	if err != nil {
		return err
	}
	changes := explain.ReplayWire(w)
	if err := a.PrintResult(cmdutil.NonNil(changes), func(out io.Writer) { printReplayChanges(a, out, changes) }); err != nil {
		return err
	}
	return incompleteCaptureError(w)
}

// incompleteCaptureError returns an error if the capture could only be read in part.
func incompleteCaptureError(w explain.Wire) error {
	if w.Incomplete == "" {
		return nil
	}
	return fmt.Errorf("the capture is incomplete: %s; the missing part may be relevant", w.Incomplete)
}

// readCapture reads a capture and evaluates it against the control plane's records and
// policy.
func readCapture(ctx context.Context, a *cmdutil.App, o explainFlags) (explain.Wire, error) {
	var in io.Reader = a.Stdin
	if o.pcap != "-" {
		f, err := os.Open(a.Abs(o.pcap))
		if err != nil {
			return explain.Wire{}, err
		}
		defer f.Close()
		in = f
	}
	file, err := capture.Read(in)
	if err != nil {
		return explain.Wire{}, cmdutil.WithHint(err, "create a capture with tcpdump -w FILE, or save one from Wireshark as pcap or pcapng")
	}
	if o.offline {
		none := explain.Site{Now: a.Now(), Policy: api.DefaultBootPolicy(), Servers: captureServers(file)}
		if err := o.quirks.preview(&none.Policy); err != nil {
			return explain.Wire{}, err
		}
		return explain.ReadWire(file, func(string) explain.Site { return none }), nil
	}
	f, err := a.Connect(ctx)
	if err != nil {
		return explain.Wire{}, err
	}
	k, err := loadBootConfig(ctx, a, f, o.quirks)
	if err != nil {
		return explain.Wire{}, err
	}
	sites := map[string]explain.Site{}
	w := explain.ReadWire(file, func(mac string) explain.Site {
		s, ok := sites[mac]
		if !ok {
			r, e := f.BootRecord(ctx, mac)
			if e != nil && err == nil {
				err = e
			}
			s = k.siteFor(r)
			sites[mac] = s
		}
		return s
	})
	return w, err
}

// captureServers returns the DHCP servers in a capture. Offline there is no way to tell
// which are booters, so requests to any of them are evaluated.
func captureServers(f capture.File) []netip.Addr {
	none := explain.ReadWire(f, func(string) explain.Site { return explain.Site{} })
	var as []netip.Addr
	for _, s := range none.Servers {
		if at, err := netip.ParseAddr(s.Address); err == nil {
			as = append(as, at)
		}
	}
	return as
}

// bootConfig is a snapshot of the control plane data that boot decisions depend on.
type bootConfig struct {
	a       *cmdutil.App
	policy  api.BootPolicy
	images  map[string]*api.Image
	booters []api.BooterStatus
}

func loadBootConfig(ctx context.Context, a *cmdutil.App, f api.Fleet, quirks quirkFlags) (*bootConfig, error) {
	k := &bootConfig{a: a, images: map[string]*api.Image{}}
	var err error
	if k.policy, err = f.BootPolicy(ctx); err != nil {
		return nil, err
	}
	if err := quirks.preview(&k.policy); err != nil {
		return nil, err
	}
	if k.booters, err = f.Booters(ctx); err != nil {
		return nil, err
	}
	for _, b := range k.booters {
		for _, digest := range b.Staged {
			if _, ok := k.images[digest]; ok {
				continue
			}
			i, err := f.Image(ctx, digest)
			switch {
			case api.IsCode(err, api.CodeNotFound):
				k.images[digest] = nil
			case err != nil:
				return nil, err
			default:
				k.images[digest] = &i
			}
		}
	}
	return k, nil
}

// siteFor returns the inputs to boot.Decide for r, as seen by a booter that has
// downloaded every image.
func (k *bootConfig) siteFor(r api.BootRecord) explain.Site {
	s := explain.Site{Now: k.a.Now(), Policy: k.policy, Image: func(digest string) *api.Image { return k.images[digest] }}
	if !r.Synthesized {
		s.Record = &r
	}
	for _, b := range k.booters {
		s.Servers = append(s.Servers, explain.Addresses(&b)...)
		s.Signed = s.Signed || b.SignedLoaders
	}
	return s
}

// forBooter restricts s to the address and downloaded images of one booter.
func (k *bootConfig) forBooter(s explain.Site, name string) explain.Site {
	for _, b := range k.booters {
		if b.Booter != name {
			continue
		}
		staged := b.Staged
		s.Image = func(digest string) *api.Image {
			if slices.Contains(staged, digest) {
				return k.images[digest]
			}
			return nil
		}
		if own := explain.Addresses(&b); len(own) > 0 {
			s.Servers = own
		}
	}
	return s
}
