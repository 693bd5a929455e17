package bootcmd

import (
	"context"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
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
	in, err := a.Open(o.pcap)
	if err != nil {
		return explain.Wire{}, err
	}
	defer in.Close()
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

func printCapture(a *cmdutil.App, w io.Writer, x explain.Wire) {
	if len(x.Attempts) == 0 {
		fmt.Fprintf(w, "no network boot traffic in %s: no DHCP, TFTP or HTTP\n", api.Count(x.Frames, "frame"))
	}
	for i, t := range x.Attempts {
		if i > 0 {
			fmt.Fprintln(w)
		}
		printBootAttempt(a, w, t)
	}
	if len(x.Servers) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Bold, "DHCP servers"))
	}
	for _, s := range x.Servers {
		kind := "not muster"
		if s.Muster {
			kind = "a muster boot booter"
		}
		line := fmt.Sprintf("%s (frames from %s): %s, %s; last: %s", s.Address, s.MAC, kind, api.Count(s.Answers, "answer"), display.Clean(s.Gives))
		fmt.Fprintf(w, "  %s\n", wrapText(line, 2, "    "))
	}
	if len(x.Faults) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Bold, "Unreadable frames"))
	}
	for _, l := range x.Faults {
		fmt.Fprintf(w, "  %s\n", wrapText(fmt.Sprintf("frame %d, %s: %s", l.Frame, l.Via, display.Clean(l.Text)), 2, "    "))
	}
	for _, s := range x.Warnings {
		fmt.Fprintln(w)
		fmt.Fprintln(w, colorizeLines(a, cmdutil.Yellow, wrapText("warning: "+display.Clean(s), 0, "  ")))
	}
}

func printBootAttempt(a *cmdutil.App, w io.Writer, t explain.Attempt) {
	head := string(a.Colorize(cmdutil.Bold, t.MAC))
	if t.Firmware != nil {
		head += "  " + display.Clean(string(t.Firmware.Stage)) + ", " + display.Clean(t.Firmware.Name)
		if t.Firmware.UUID != "" {
			head += "\n                   UUID " + display.Clean(t.Firmware.UUID)
		}
	}
	fmt.Fprintln(w, head)
	for _, l := range t.Lines {
		who := "client"
		if l.Server != "" {
			who = l.Server
		}
		text := l.Via + " " + display.Clean(l.Text)
		if l.Times > 1 {
			text += fmt.Sprintf(" ×%d", l.Times)
		}
		if len(l.VLANs) > 0 {
			text += fmt.Sprintf(" (VLAN %s)", strings.Trim(fmt.Sprint(l.VLANs), "[]"))
		}
		start := fmt.Sprintf("%5d  %s  %-10s  ", l.Frame, l.At.Format(time.TimeOnly+".000"), who)
		indent := strings.Repeat(" ", len(start))
		fmt.Fprintln(w, start+wrapText(text, len(start), indent))
		if l.Verdict != nil {
			v := explain.SummarizeVerdict(*l.Verdict)
			if l.Verdict.Quirk != "" {
				v += ", quirk " + l.Verdict.Quirk
			}
			fmt.Fprintln(w, indent+colorizeLines(a, answerStyle(*l.Verdict), wrapText("muster: "+display.Clean(v), len(start), indent+"  ")))
		}
	}
	if v := t.Verdict; v != nil && !v.Serve {
		fmt.Fprintln(w, "  "+wrapText("muster would not answer its last request: "+display.Clean(v.Message), 2, "  "))
	}
	if v := t.Admitted; v != nil && v.Serve {
		fmt.Fprintln(w, "  "+wrapText("once the boot policy admits it, muster "+display.Clean(describeIfAdmitted(*v)), 2, "  "))
	} else if v != nil {
		fmt.Fprintln(w, "  "+wrapText("even if the boot policy admitted it, muster would not answer its first request: "+display.Clean(v.Message), 2, "  "))
	}
}

// describeIfAdmitted describes the response that a machine would get if the boot policy
// admitted it, omitting the made-up address.
func describeIfAdmitted(v api.BootVerdict) string {
	v.Address = ""
	if v.Image != nil && v.Image.Name == "any" {
		v.Image = nil
	}
	return explain.SummarizeVerdict(v) + " to its first request"
}

func answerStyle(v api.BootVerdict) cmdutil.Style {
	if v.Serve {
		return cmdutil.Green
	}
	return cmdutil.Yellow
}
