package bootcmd

import (
	"cmp"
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

// replayCapture evaluates the requests in a packet capture against the current boot policy, and
// prints how muster's responses would differ from the captured responses.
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

// readCapture reads the capture that --pcap names, and evaluates its requests against the control
// plane's boot records and boot policy. With --offline it uses the default policy and no records.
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
		site := explain.Site{Now: a.Now(), Policy: api.DefaultBootPolicy(), Servers: captureServers(file)}
		if err := o.quirks.preview(&site.Policy); err != nil {
			return explain.Wire{}, err
		}
		return explain.ReadWire(file, func(string) explain.Site { return site }), nil
	}
	f, err := a.Connect(ctx)
	if err != nil {
		return explain.Wire{}, err
	}
	config, err := loadBootConfig(ctx, a, f, o.quirks)
	if err != nil {
		return explain.Wire{}, err
	}

	// The callback cannot return an error, so the first failure to fetch a record is kept for later.
	var firstErr error
	sites := map[string]explain.Site{}
	wire := explain.ReadWire(file, func(mac string) explain.Site {
		if _, cached := sites[mac]; !cached {
			record, err := f.BootRecord(ctx, mac)
			firstErr = cmp.Or(firstErr, err)
			sites[mac] = config.siteFor(record)
		}
		return sites[mac]
	})
	return wire, firstErr
}

// captureServers returns the addresses of all DHCP servers in a capture. Without the control plane
// there is no way to tell which servers are booters, so the caller treats every server as a booter.
func captureServers(f capture.File) []netip.Addr {
	// An empty Site will do, because only the list of servers is used, and not the boot decisions.
	wire := explain.ReadWire(f, func(string) explain.Site { return explain.Site{} })
	var addresses []netip.Addr
	for _, s := range wire.Servers {
		if address, err := netip.ParseAddr(s.Address); err == nil {
			addresses = append(addresses, address)
		}
	}
	return addresses
}

// bootConfig is a snapshot of the control plane data that boot decisions depend on.
type bootConfig struct {
	a       *cmdutil.App
	policy  api.BootPolicy
	images  map[string]*api.Image // by digest; nil if the control plane does not have the image
	booters []api.BooterStatus
}

// loadBootConfig fetches the boot policy, the booters, and the images that the booters have
// downloaded. It adds the firmware workarounds (quirks) from the command line to the fetched copy of
// the policy, without changing the control plane's policy.
func loadBootConfig(ctx context.Context, a *cmdutil.App, f api.Fleet, quirks quirkFlags) (*bootConfig, error) {
	c := &bootConfig{a: a, images: map[string]*api.Image{}}
	var err error
	if c.policy, err = f.BootPolicy(ctx); err != nil {
		return nil, err
	}
	if err := quirks.preview(&c.policy); err != nil {
		return nil, err
	}
	if c.booters, err = f.Booters(ctx); err != nil {
		return nil, err
	}
	for _, b := range c.booters {
		for _, digest := range b.Staged {
			if _, ok := c.images[digest]; ok {
				continue
			}
			image, err := f.Image(ctx, digest)
			switch {
			case api.IsCode(err, api.CodeNotFound):
				c.images[digest] = nil
			case err != nil:
				return nil, err
			default:
				c.images[digest] = &image
			}
		}
	}
	return c, nil
}

// siteFor returns the inputs to boot.Decide for r, as seen by a booter that has
// downloaded every image that any booter has.
func (c *bootConfig) siteFor(r api.BootRecord) explain.Site {
	s := explain.Site{Now: c.a.Now(), Policy: c.policy, Image: func(digest string) *api.Image { return c.images[digest] }}
	if !r.Synthesized { // for a NIC that it has never seen, the API makes up a record
		s.Record = &r
	}
	for _, b := range c.booters {
		s.Servers = append(s.Servers, explain.Addresses(&b)...)
		s.Signed = s.Signed || b.SignedLoaders
	}
	return s
}

// forBooter restricts s to the address and downloaded images of one booter.
func (c *bootConfig) forBooter(s explain.Site, name string) explain.Site {
	for _, b := range c.booters {
		if b.Booter != name {
			continue
		}
		staged := b.Staged
		s.Image = func(digest string) *api.Image {
			if slices.Contains(staged, digest) {
				return c.images[digest]
			}
			return nil
		}
		if own := explain.Addresses(&b); len(own) > 0 {
			s.Servers = own
		}
	}
	return s
}

// printCapture prints the boot attempts in a capture, followed by the DHCP servers that answered,
// the frames that could not be decoded, and warnings.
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
			kind = "a muster booter"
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

// printBootAttempt prints the captured packets of one NIC, each request with muster's decision on it.
func printBootAttempt(a *cmdutil.App, w io.Writer, attempt explain.Attempt) {
	head := string(a.Colorize(cmdutil.Bold, attempt.MAC))
	if firmware := attempt.Firmware; firmware != nil {
		head += "  " + display.Clean(firmware.Stage.String()) + ", " + display.Clean(firmware.Name)
		if firmware.UUID != "" {
			head += "\n                   UUID " + display.Clean(firmware.UUID)
		}
	}
	fmt.Fprintln(w, head)

	for _, l := range attempt.Lines {
		sender := cmp.Or(l.Server, "client")
		text := l.Via + " " + display.Clean(l.Text)
		if l.Times > 1 {
			text += fmt.Sprintf(" ×%d", l.Times)
		}
		if len(l.VLANs) > 0 {
			text += fmt.Sprintf(" (VLAN %s)", strings.Trim(fmt.Sprint(l.VLANs), "[]"))
		}
		start := fmt.Sprintf("%5d  %s  %-10s  ", l.Frame, l.At.Format(time.TimeOnly+".000"), sender)
		indent := strings.Repeat(" ", len(start))
		fmt.Fprintln(w, start+wrapText(text, len(start), indent))
		if l.Verdict != nil {
			decision := explain.SummarizeVerdict(*l.Verdict)
			if l.Verdict.Quirk != "" {
				decision += ", quirk " + l.Verdict.Quirk
			}
			wrapped := wrapText("muster: "+display.Clean(decision), len(start), indent+"  ")
			fmt.Fprintln(w, indent+colorizeLines(a, answerStyle(*l.Verdict), wrapped))
		}
	}

	if v := attempt.Verdict; v != nil && !v.Serve {
		fmt.Fprintln(w, "  "+wrapText("muster would not answer its last request: "+display.Clean(v.Message), 2, "  "))
	}
	if v := attempt.Admitted; v != nil && v.Serve {
		fmt.Fprintln(w, "  "+wrapText("once the boot policy admits it, muster "+display.Clean(describeIfAdmitted(*v)), 2, "  "))
	} else if v != nil {
		fmt.Fprintln(w, "  "+wrapText("even if the boot policy admitted it, muster would not answer its first request: "+display.Clean(v.Message), 2, "  "))
	}
}

// describeIfAdmitted describes the response that a machine would get if the boot policy
// admitted it. It omits the address, and an image named "any", because both are placeholders that
// were made up to compute v.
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
