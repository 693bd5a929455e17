package files

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	"muster.internal/api/resource"
	"muster.internal/internal/host/download"
	"muster.internal/internal/host/passwd"
	"muster.internal/internal/host/safepath"
)

// publish serves content to a client with credentials. It returns the url and sha256
// fields of a declaration, and the number of requests.
func publish(t *testing.T, content string) (string, *atomic.Int32) {
	requests := new(atomic.Int32)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests.Add(1)
		if _, password, _ := r.BasicAuth(); password != "hunter2" || r.URL.Path != "/x" {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Encoding", "gzip") // must not be decoded
		io.WriteString(w, content)
	}))
	t.Cleanup(s.Close)
	return fmt.Sprintf(`url: "http://me:hunter2@%s/x?key=hunter2", sha256: %q`, s.Listener.Addr(), resource.Hash(content)[len("sha256:"):]), requests
}

func TestDownloadFile(t *testing.T) {
	h := newPathHost(t)
	from, requests := publish(t, "one")
	list := `{file: {path: ~/a, mode: "0755", ` + from + `}}`
	h.converge(list)
	h.converge(strings.Replace(list, "0755", "0750", 1))
	if requests.Load() != 1 {
		t.Errorf("%d requests", requests.Load())
	}
	other := strings.Replace(list, resource.Hash("one")[7:], resource.Hash("two")[7:], 1)
	for list, want := range map[string]string{
		other:                                 "has the checksum " + resource.Hash("one"),
		strings.Replace(other, "/x", "/y", 1): "/y: the server answered 404",
		strings.Replace(other, "@127.0.0.1", "@127.0.0.2", 1): "connection refused",
	} {
		if text := h.apply(list, resource.OutcomeFailed, want); strings.Contains(text, "hunter2") {
			t.Error(text)
		}
		h.expect("a 750 0:0 one")
	}
}

func TestDownloadLimits(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for r.URL.Path == "/endless" && r.Context().Err() == nil {
			w.Write(make([]byte, 1024))
		}
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	}))
	defer s.Close()
	for _, c := range []struct {
		path   string
		limits download.Limits
		want   string
	}{
		{"/endless", download.Limits{Bytes: 1 << 20, Idle: time.Hour, Total: time.Hour}, "larger than 1 MiB"},
		{"/endless", download.Limits{Bytes: 1 << 60, Idle: time.Hour, Total: 20 * time.Millisecond}, "did not finish within"},
		{"/silent", download.Limits{Bytes: 1 << 20, Idle: 20 * time.Millisecond, Total: time.Hour}, "nothing was received"},
	} {
		if err := download.Verified(io.Discard, s.URL+c.path, "", c.limits); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %s", err, c.want)
		}
	}
}

// makeTar builds a tar file from "NAME=CONTENT", "NAME->TARGET", "NAME=>HARDLINK" and "FIFO|".
func makeTar(t *testing.T, entries ...string) string {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, e := range entries {
		name, content, _ := strings.Cut(e, "=")
		h := &tar.Header{Name: name, Mode: 0o4777, Size: int64(len(content)), Uid: 99}
		for mark, flag := range map[string]byte{"->": tar.TypeSymlink, "=>": tar.TypeLink, "|": tar.TypeFifo} {
			if name, target, is := strings.Cut(e, mark); is {
				h, content = &tar.Header{Name: name, Linkname: target, Typeflag: flag}, ""
			}
		}
		if err := w.WriteHeader(h); err != nil {
			t.Fatal(err)
		}
		io.WriteString(w, content)
	}
	w.Close()
	return b.String()
}

func compressed[W io.WriteCloser](content string, open func(io.Writer) W) string {
	var b bytes.Buffer
	w := open(&b)
	io.WriteString(w, content)
	w.Close()
	return b.String()
}

func newZstdWriter(w io.Writer) *zstd.Encoder {
	z, _ := zstd.NewWriter(w, zstd.WithEncoderLevel(zstd.SpeedFastest))
	return z
}

func makeZip(name, content string) string {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	h := &zip.FileHeader{Name: name, Method: zip.Deflate}
	h.SetMode(0o755)
	f, _ := w.CreateHeader(h)
	io.WriteString(f, content)
	w.Close()
	return b.String()
}

func declareArchive(t *testing.T, content, fields string) string {
	from, _ := publish(t, content)
	return `{archive: {path: ~/app, ` + from + fields + `}}`
}

func TestArchiveFormats(t *testing.T) {
	plain := makeTar(t, "v1/bin/a=x")
	for _, content := range []string{plain, compressed(plain, gzip.NewWriter), compressed(plain, newZstdWriter), makeZip("v1/bin/a", "x")} {
		h := newPathHost(t)
		h.converge(declareArchive(t, content, `, strip_components: 1, owner: "7", group: "8"`))
		h.expect("app 755 7:8", "app/bin 755 7:8", "app/bin/a 755 7:8 x")
		h.converge("")
		h.expect()
	}
}

func TestArchiveLifecycle(t *testing.T) {
	h := newPathHost(t)
	from, requests := publish(t, makeTar(t, "bin/a=one", "gone/b=one", "link->bin/a", "twin=>bin/a"))
	one := `{archive: {path: ~/app, ` + from + `}}`
	h.converge(one)
	h.write("app/gone/data", "mine", 0o600, 7)
	h.write("app/new", "mine", 0o600, 7)
	h.must(os.Chtimes(h.path("app/bin/a"), time.Unix(5, 0), time.Unix(5, 0)))
	if h.apply(one, resource.OutcomeOK); requests.Load() != 1 {
		t.Errorf("%d requests", requests.Load())
	}
	for _, tamper := range []func(string) error{
		func(file string) error { return os.WriteFile(file, []byte("two"), 0) },
		os.Remove,
		func(file string) error { return os.Truncate(file, 1<<40) },
		func(file string) error { return os.Chmod(file, 0o777) },
	} {
		h.must(tamper(h.path("app/gone/b")))
		h.converge(one, "updated")
	}
	h.expect("app 755 0:0", "app/bin 755 0:0", "app/bin/a 755 0:0 one", "app/gone 755 0:0", "app/gone/b 755 0:0 one", "app/gone/data 600 7:7 mine", "app/link -> bin/a", "app/new 600 7:7 mine", "app/twin 755 0:0 one")

	h.converge(declareArchive(t, makeTar(t, "bin/a=two", "new=two"), ""), "in the way is now ~/app/new.muster-saved-")
	saved, _ := filepath.Glob(h.path("app/new.muster-saved-*"))
	h.must(os.Rename(saved[0], h.path("app/saved")))
	h.expect("app 755 0:0", "app/bin 755 0:0", "app/bin/a 755 0:0 two", "app/gone 755 0:0", "app/gone/data 600 7:7 mine", "app/new 755 0:0 two", "app/saved 600 7:7 mine")
	h.apply("", resource.OutcomeKept, "the unpacked files were removed")
	h.expect("app 755 0:0", "app/gone 755 0:0", "app/gone/data 600 7:7 mine", "app/saved 600 7:7 mine")
}

func TestArchiveAdoption(t *testing.T) {
	h := newPathHost(t)
	h.must(os.Mkdir(h.path("app"), 0o700))
	h.write("app/a", "old", 0o600, 7)
	list := declareArchive(t, makeTar(t, "a=one"), "")
	h.apply(list, resource.OutcomeKept)
	h.converge(strings.TrimSuffix(list, "}")+", TAKE}", "the original directory is now ~/.app.muster-original")
	h.converge(declareArchive(t, makeTar(t, "b=two"), ""))
	h.write("app/data", "mine", 0o600, 7)
	h.converge("", "restored")
	h.expect("app 700 0:0", "app/a 600 7:7 old", "app/data 600 7:7 mine")
}

// An upgrade that stops after any step is completed, and loses no other files.
func TestArchiveAfterCrash(t *testing.T) {
	for last := range 4 {
		h := newPathHost(t)
		h.converge(declareArchive(t, makeTar(t, "a=one"), ""))
		h.write("app/data", "mine", 0o600, 7)
		list := declareArchive(t, makeTar(t, "b=two"), "")
		declared, err := resource.Parse("d", []byte("resources: ["+strings.Replace(list, "~", h.dir, 1)+"]"))
		h.must(err)
		users, groups, err := passwd.LoadLocal()
		h.must(err)
		p := New(filepath.Join(h.state, "originals"), users, groups)
		d, err := p.openArchiveDir(h.path("app"), safepath.OpenParent)
		h.must(err)
		steps := []func() error{
			func() error { return d.prepare(declared.Resources[0].Archive, safepath.Permissions{Mode: 0o755}) },
			func() error { return d.exchange(true) },
			func() error { return d.moveAside(d.temp) },
			func() error { return d.removeUnpacked(d.old) },
		}
		for _, step := range steps[:last+1] {
			h.must(step())
		}
		d.close()
		h.converge(list)
		h.expect("app 755 0:0", "app/b 755 0:0 two", "app/data 600 7:7 mine")
	}
}

func TestHostileArchives(t *testing.T) {
	h := newPathHost(t)
	h.converge(declareArchive(t, makeTar(t, "a=good"), ""))
	for _, c := range []struct{ content, want string }{
		{makeTar(t, "../evil=x"), "leads out"},
		{makeTar(t, h.path("evil")+"=x"), "leads out"},
		{makeZip("a/../../evil", "x"), "leads out"},
		{makeTar(t, "l->"+h.dir, "l/evil=x"), "leads out"},
		{makeTar(t, "l->..", "l/evil=x"), "leads out"},
		{makeTar(t, "here->.", "here/l->..", "l/evil=x"), "escapes"},
		{makeTar(t, "here->.", "here/l->.."), "leads out"},
		{makeTar(t, "l=>../app/a"), "leads out"},
		{makeTar(t, "fifo|"), "are not unpacked"},
		{makeTar(t, strings.Repeat("d/", 70)+"a=x"), "more than 64 directories"},
		{makeTar(t, "a="+strings.Repeat("x", 2000))[:1000], "unexpected EOF"},
		{"<html>", "not a zip file or a tar file"},
	} {
		h.apply(declareArchive(t, c.content, ""), resource.OutcomeFailed, c.want)
		h.expect("app 755 0:0", "app/a 755 0:0 good")
	}
	h.apply(declareArchive(t, makeTar(t, "a=x"), ", strip_components: 1"), resource.OutcomeFailed, "no files below")
}

func TestArchiveBomb(t *testing.T) {
	large := strings.Repeat("x", 2<<20)
	zipped := makeZip("a", large)
	for _, extract := range []func(*extractor) error{
		func(x *extractor) error { return x.extractTar(strings.NewReader(makeTar(t, "a="+large))) },
		func(x *extractor) error { x.strip = 1; return x.extractTar(strings.NewReader(makeTar(t, "a="+large))) },
		func(x *extractor) error { return x.extractZip(strings.NewReader(zipped), int64(len(zipped))) },
	} {
		root, err := os.OpenRoot(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		if err := extract(&extractor{root: root, limit: 1 << 20}); err == nil || !strings.Contains(err.Error(), "more than 1 MiB") {
			t.Error(err)
		}
		root.Close()
	}
}

func TestDeclaredFileInArchive(t *testing.T) {
	h := newPathHost(t)
	for _, version := range []string{"1", "2", "3", "4"} {
		from, _ := publish(t, makeTar(t, "app="+version, "conf=shipped", "sample=x"))
		list := `{archive: {path: ~/a, ` + from + `}}, {file: {path: ~/a/conf, content: ours}, TAKE}, {file: {path: ~/a/sample}, absent: true, TAKE}`
		if text := h.apply(list, resource.OutcomeChanged); strings.Contains(text, "outside") {
			t.Error(text)
		}
		h.apply(list, resource.OutcomeOK)
		h.expect("a 755 0:0", "a/app 755 0:0 "+version, "a/conf 755 0:0 ours")
	}
}

// A program may write into its directory, which must not prevent a revert.
func TestArchiveReturnsToItsDirectory(t *testing.T) {
	h := newPathHost(t)
	from, _ := publish(t, makeTar(t, "app=1"))
	list := `{archive: {path: ~/a, ` + from + `}}`
	h.converge(list)
	h.write("a/log", "x", 0o644, 0)
	h.apply("", resource.OutcomeKept, "stays")
	h.apply(strings.Replace(list, "/x", "/missing", 1), resource.OutcomeFailed)
	h.apply("", resource.OutcomeOK)
	h.converge(list)
	h.expect("a 755 0:0", "a/app 755 0:0 1", "a/log 644 0:0 x")

	h.apply("", resource.OutcomeKept, "stays")
	h.must(os.Rename(h.path("a"), h.path("b")))
	h.must(os.Mkdir(h.path("a"), 0o755))
	h.apply(list, resource.OutcomeKept, "not managed")
}
