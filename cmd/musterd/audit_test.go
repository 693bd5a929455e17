package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db"
	"muster.internal/internal/testbed"
)

func TestAuditHowTo(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	d := newDaemon(t, newKeyPair(t, tomorrow(), "127.0.0.1"))
	old, err := db.Open(ctx, filepath.Join(d.dir, "muster.db"), nil)
	check(t, err)
	check(t, old.Write(ctx, "adding old entries", time.Now().AddDate(0, 0, -40), api.SystemCaller, func(tx *db.Tx) (err error) {
		for i := 0; i < 149 && err == nil; i++ {
			_, err = tx.Audit("login", "operator/admin", db.Detail{"n": i})
		}
		return err
	}))
	check(t, old.Write(ctx, "adding a recent entry, without which the clock is implausible", time.Now(), api.SystemCaller, func(tx *db.Tx) error {
		_, err := tx.Audit("login", "operator/admin", db.Detail{"n": 149})
		return err
	}))
	check(t, old.Close())
	c, err := control.Open(ctx, control.Config{Dir: d.dir, AuditRetention: 30 * 24 * time.Hour})
	check(t, err)
	check(t, c.Expiry.ApplyRetention(ctx))
	check(t, c.Close())
	d.flags = append(d.flags, "--audit-retention", "60") // so that it archives no more while the scripts count
	d.start(t)
	key, err := d.admin(t).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeAuditOnly})
	check(t, err)

	home := t.TempDir()
	muster := d.muster(t, home)
	// sh runs a script, which must print want, and fail if and only if fails is set.
	sh := func(script string, fails bool, want string) {
		t.Helper()
		cmd := exec.CommandContext(ctx, "sh", "-ec", fmt.Sprintf("muster() { %q \"$@\"; }\n%s", muster.Path, script))
		cmd.Dir, cmd.Env = home, append(muster.Env, "MUSTER_KEY="+key.Secret, "PATH="+os.Getenv("PATH"))
		if out, err := cmd.CombinedOutput(); (err != nil) != fails || !strings.Contains(string(out), want) {
			t.Fatalf("%s\n%v; want %q in:\n%.2000s", script, err, want, out)
		}
	}
	pages := testbed.Pages(t, "../..")
	page := pages[slices.IndexFunc(pages, func(p testbed.Page) bool { return p.Path == "docs/how-to/prove-the-audit-log.md" })]
	wants := []string{"", "consistent with 1 saved checkpoint", "signed by muster+", "verified: entries 1 to 154", "verified: entries 1 to 154", `"detail":{"n":0}`}
	blocks := page.Blocks("sh")
	if len(blocks) != len(wants) {
		t.Fatalf("the page has %d scripts", len(blocks))
	}
	for i, script := range blocks {
		sh(script, false, wants[i])
	}
	sh("muster audit verify", false, "154 entries (51 archived)")
	sh("muster audit ls --after 0", true, "entries up to 51 have been archived")

	d.stop()
	const verify = " | muster audit verify --file - --public-key audit.pub"
	sh("cat audit.jsonl"+verify, false, "entries 1 to 154")
	sh("find "+d.dir+"/audit -type f | xargs cat | zcat"+verify, false, "entries 1 to 51")
	sh("find "+d.dir+"/audit -type f | xargs cat | zcat"+verify+" --checkpoint checkpoint.txt", true, "the log ends at entry 51, but had 154")
	sh("sed 1d audit.jsonl"+verify, true, "entry 1 is missing")
	sh("head -n 150 audit.jsonl"+verify, true, "no checkpoint follows entry 150")
	sh("sed s/system/nobody/ audit.jsonl"+verify, true, "entry 1 was modified")
}
