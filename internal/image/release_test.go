package image

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"muster.internal/api"
)

func TestSourcesFollowTheImageRelease(t *testing.T) {
	list := filepath.Join(t.TempDir(), "debian.list")
	if err := os.WriteFile(list, []byte("# nearest first\nhttps://near.example/debian\tpriority:1\nhttps://far.example/debian\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	got := Options{Release: "trixie"}.sourcesOn([]string{"bookworm http://m.example/debian/", "sid http://m.example/debian/",
		"bookworm-backports http://m.example/debian/", "bookworm-proposed-updates http://m.example/debian/",
		"bookworm-security http://s.example/", "bookworm-updates mirror+file:" + list + "/"})
	want := []string{
		"deb http://m.example/debian/ trixie main non-free-firmware",
		"deb http://s.example/ trixie-security main non-free-firmware",
		"deb https://near.example/debian trixie-updates main non-free-firmware",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
	if got := (Options{Release: "bookworm"}).sourcesOn(nil); !slices.Contains(got, "deb http://deb.debian.org/debian/ bookworm main non-free-firmware") {
		t.Errorf("a system without package lists: got %q", got)
	}
}

func TestSourcesOfAMirror(t *testing.T) {
	for from, want := range map[Mirrors][]string{
		{"http://m/debian", ""}: {"http://m/debian trixie", "http://m/debian trixie-updates", "http://m/debian-security trixie-security"},
		{"http://debian/archive/debian/20260101/", ""}: {"http://debian/archive/debian-security/20260101/ trixie-security",
			"http://debian/archive/debian/20260101/ trixie", "http://debian/archive/debian/20260101/ trixie-updates"},
		{"http://m/debian", "http://s/"}: {"http://m/debian trixie", "http://m/debian trixie-updates", "http://s/ trixie-security"},
		{"http://m/debian", "none"}:      {"http://m/debian trixie"},
	} {
		for i := range want {
			want[i] = "deb " + want[i] + " main non-free-firmware"
		}
		o := Options{Release: "trixie", Mirrors: from}
		if got, err := o.aptSources(t.Context()); err != nil || !slices.Equal(got, want) {
			t.Errorf("%v: got %q, %v; want %q", from, got, err, want)
		}
		if err := o.checkSources(t.Context(), t.Logf); err != nil {
			t.Errorf("%v: %v", from, err)
		}
	}
}

func TestDefaultNameIsValid(t *testing.T) {
	if got := defaultName("6.12.122+deb13-amd64"); got != "linux-6.12.122-deb13-amd64" || !api.ValidStamp(got) {
		t.Errorf("got %s", got)
	}
}
