package console_test

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/console"
	"muster.internal/internal/image"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/sys/diskspace"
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
		"import a.xz: it cannot be unpacked": upload(admin, csrf, "/images/upload?file=a.xz",
			append([]byte("\xfd7zXZ\x00"), disk[:512]...)),
		"file is empty": upload(admin, csrf, url, nil),
	} {
		if !strings.Contains(got, want) {
			t.Errorf("got %s, want %q", got, want)
		}
	}
	const plenty, reserve = 1 << 40, 1 << 30
	for i, c := range []struct {
		lowOnce string // the file whose creation leaves only free bytes
		free    int64
		want    string
	}{
		{"..", reserve + 3*int64(len(disk)) - 1, "use muster image add"},
		{"upload", reserve, "import was stopped"}, // while it is received
		{"image", reserve, "import was stopped"},  // while it is converted
	} {
		dir := filepath.Join(t.TempDir(), "import")
		t.Cleanup(diskspace.SimulateForTest(dir, func() diskspace.Usage {
			if _, err := os.Stat(filepath.Join(dir, c.lowOnce)); err == nil {
				return diskspace.Usage{Size: plenty, Free: c.free}
			}
			return diskspace.Usage{Size: plenty, Free: plenty}
		}))
		server := httptest.NewServer(console.New(f.newProxy(), console.Options{ImportDir: dir}))
		name := fmt.Sprint("full", i)
		v := f.signIn(server.URL, name, api.Admin)
		got := upload(v, v.get(dialog).form().Get("csrf"), url, disk)
		server.Close()
		if _, err := os.Stat(dir); !strings.Contains(got, c.want) || err == nil || len(f.changesBy(name)) > 0 {
			t.Errorf("got %s, want %q and no files or changes (%v)", got, c.want, err)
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

	other := testbed.CloudDisk(false, "BOOTX64")
	for _, c := range []struct{ replace, want string }{{"", "choose another name"}, {"on", "Added image noble"}} {
		form := admin.get(dialog).form("file", "noble.img", "replace", c.replace)
		url, _ := attribute(admin.post(dialog, form).element("upload"), "data-url")
		if got := upload(admin, csrf, url, other); !strings.Contains(got, c.want) {
			t.Errorf("replace=%q: got %s, want %q", c.replace, got, c.want)
		}
	}
}
