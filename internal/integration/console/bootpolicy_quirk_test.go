package console_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/sim/dev"
)

func TestQuirkDialogs(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 177, dev.Config{Machines: 1})
	v := f.signIn(f.URL(), "alice", api.Admin)
	submit := func(path string, fields ...string) response {
		t.Helper()
		previewed := v.post(path, v.get(path).form(append(fields, "preview", "true")...))
		return v.post(path, previewed.form())
	}
	stored := func() (all []string) {
		t.Helper()
		p, err := f.admin.BootPolicy(t.Context())
		check(t, err)
		for _, q := range p.Quirks {
			all = append(all, boot.FormatQuirk(q))
		}
		return all
	}
	if r := submit("/actions/policy-quirk", "name", "nak", "effect.set_options", "53:hex:06"); r.succeeded() || !strings.Contains(textOf(r.element("help-effect.set_options")), "option 53") {
		t.Errorf("an invalid quirk is not refused at its field:\n%s", textOf(r.root))
	}
	const want = "name=acme,mac=00:25:90,mac=00:26,option=60:Acme Inc*,drop-option=60,drop-option=43,broadcast=true"
	r := submit("/actions/policy-quirk", "name", "acme", "match.mac_prefixes", "00:25:90, 00:26", "match.options", "60:Acme Inc*", "effect.drop_options", "60 43", "effect.broadcast", "true")
	if got := strings.Join(stored(), " "); got != want {
		t.Fatalf("stored %q\n%s", got, textOf(r.root))
	}
	if page := textOf(v.get("/boot/policy").root); !strings.Contains(page, "drop-option=60 drop-option=43") || !strings.Contains(page, "uefi-x64-as-ebc") {
		t.Errorf("the page lacks the quirks:\n%s", page)
	}
	submit("/actions/policy-quirk?name=acme", "effect.tftp_max_blksize", "512")
	if got := strings.Join(stored(), " "); got != want+",tftp-max-blksize=512" {
		t.Errorf("after an edit: %s", got)
	}
	if submit("/actions/policy-quirk-rm?name=acme"); len(stored()) > 0 {
		t.Errorf("not removed: %v", stored())
	}
}
