package console_test

import (
	"bytes"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

func TestImageImport(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 198, dev.Config{Machines: 1})
	admin, viewer := f.signIn(f.URL(), "alice", api.Admin), f.signIn(f.URL(), "carol", api.Viewer)
	const dialog = "/actions/image-add"
	disk := testbed.CloudDisk(true, "BOOTX64")
	upload := func(v *visitor, csrf, url string, content []byte) string {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, v.base+url, bytes.NewReader(content))
		check(t, err)
		req.Header.Set("X-CSRF-Token", csrf)
		resp, err := v.http.Do(req)
		check(t, err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		check(t, err)
		return string(body)
	}
	csrf := admin.get(dialog).form().Get("csrf")
	if r := admin.post(dialog, admin.get(dialog).form("file", "noble.img", "checksum", "abc")); !strings.Contains(textOf(r.element("help-checksum")), "neither SHA-256") {
		t.Errorf("a malformed checksum is not refused before the upload:\n%s", textOf(r.root))
	}
	url, _ := attribute(admin.post(dialog, admin.get(dialog).form("file", "noble.img", "checksum", image.DigestOf(disk))).element("upload"), "data-url")
	for want, got := range map[string]string{
		"another session":                upload(admin, "wrong", url, disk[:512]),
		"signed in as a viewer":          upload(viewer, viewer.get(dialog).form().Get("csrf"), url, disk[:512]),
		"not a file name":                upload(admin, csrf, "/images/upload?file=../../muster.db", disk[:512]),
		"import noble.img: its checksum": upload(admin, csrf, url, disk[:512]),
		"import a.xz: it is compressed":  upload(admin, csrf, "/images/upload?file=a.xz", append([]byte("\xfd7zXZ\x00"), disk[:512]...)),
		"must have between 1 byte":       upload(admin, csrf, url, nil),
	} {
		if !strings.Contains(got, want) {
			t.Errorf("got %s, want %q", got, want)
		}
	}
	if changes := slices.Concat(f.changesBy("alice"), f.changesBy("carol")); len(changes) > 0 {
		t.Errorf("refused uploads made changes: %v", changes)
	}
	events := upload(admin, csrf, url, disk)
	added, err := f.admin.Image(t.Context(), "noble")
	if err != nil || added.Variants[0].Disk.Digest != image.DigestOf(disk) || !strings.Contains(events, `"Converting","percent":100`) || !strings.Contains(events, added.Digest) {
		t.Fatalf("%+v, %v after\n%s", added, err, events)
	}
}
