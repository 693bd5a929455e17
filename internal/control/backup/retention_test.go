package backup

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"muster.internal/internal/sys/diskspace"
)

func nameOfDay(day int) string { return fmt.Sprintf("muster-2020-01-%02d-000000.age", day) }

func TestPrune(t *testing.T) {
	expiry := time.Now().Add(-time.Hour)
	for name, c := range map[string]struct {
		archives string // one for each day: good, damaged, incomplete, or good and recent
		next     string
		want     []int // the days that are deleted
	}{
		"all expired":                {"ggg", nameOfDay(9), []int{0, 1}},
		"recent ones stay":           {"grr", nameOfDay(9), []int{0}},
		"the newest is damaged":      {"ggdd", nameOfDay(9), []int{0, 2}},
		"the newest is incomplete":   {"ggii", nameOfDay(9), []int{0, 2}},
		"none is good":               {"did", nameOfDay(9), nil},
		"a backup with another name": {"ggg", "move.age", nil},
	} {
		t.Run(name, func(t *testing.T) {
			dir, old := t.TempDir(), expiry.Add(-time.Hour)
			must := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			kept := []string{"muster-before-upgrade.age", nameOfDay(0) + ".copy", ".notes.partial-1"}
			abandoned := "." + nameOfDay(8) + ".partial-123"
			for _, name := range append(kept, abandoned) {
				must(os.WriteFile(filepath.Join(dir, name), nil, 0o600))
				must(os.Chtimes(filepath.Join(dir, name), old, old))
			}
			var want []string
			for day, kind := range c.archives {
				file := filepath.Join(dir, nameOfDay(day))
				_, err := WriteFile(file, "site", func(w io.Writer) (bool, error) {
					_, err := fmt.Fprint(w, day)
					return kind != 'i', err
				})
				must(err)
				if kind == 'd' {
					must(os.WriteFile(file, []byte("x"), 0o600))
				}
				if kind != 'r' {
					must(os.Chtimes(file, old, old))
				}
				if slices.Contains(c.want, day) {
					want = append(want, nameOfDay(day))
				} else {
					kept = append(kept, nameOfDay(day))
				}
			}
			deleted, err := Prune(filepath.Join(dir, c.next), "site", expiry)
			if !slices.Equal(deleted, want) || (err != nil) != (name == "none is good") {
				t.Errorf("deleted %v, want %v: %v", deleted, want, err)
			}
			for _, name := range slices.Concat(kept, want, []string{abandoned}) {
				if _, err := os.Stat(filepath.Join(dir, name)); (err == nil) != slices.Contains(kept, name) {
					t.Errorf("%s: exists = %v", name, err == nil)
				}
			}
		})
	}
}

func writeText(file, owner string) error {
	_, err := WriteFile(file, owner, func(w io.Writer) (bool, error) {
		_, err := io.WriteString(w, owner)
		return true, err
	})
	return err
}

func TestPruneLeavesArchivesOfOthers(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, nameOfDay(0)), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for i, owner := range []string{"production", "staging", "staging", "production", "production"} {
		if err := writeText(filepath.Join(dir, nameOfDay(i+1)), owner); err != nil {
			t.Fatal(err)
		}
	}
	deleted, err := Prune(filepath.Join(dir, nameOfDay(9)), "staging", time.Now().Add(time.Hour))
	if want := []string{nameOfDay(2)}; !slices.Equal(deleted, want) {
		t.Errorf("deleted %v, want %v", deleted, want)
	}
	if err == nil {
		t.Error("the expired archives that stay were not reported")
	}
}

func TestSimultaneousBackupIsNotReplaced(t *testing.T) {
	file := filepath.Join(t.TempDir(), nameOfDay(1))
	_, err := WriteFile(file, "staging", func(io.Writer) (bool, error) { return true, writeText(file, "production") })
	if err == nil {
		t.Error("both backups succeeded")
	}
	if content, _ := os.ReadFile(file); string(content) != "production" {
		t.Errorf("the archive holds %q", content)
	}
}

func TestPruneLeavesRunningBackup(t *testing.T) {
	dir := t.TempDir()
	if _, err := WriteFile(filepath.Join(dir, nameOfDay(1)), "site", func(io.Writer) (bool, error) {
		_, err := Prune(filepath.Join(dir, nameOfDay(2)), "site", time.Now())
		return true, err
	}); err != nil {
		t.Error(err)
	}
}

func TestBackupLeavesTheReserve(t *testing.T) {
	dir := t.TempDir()
	defer diskspace.SimulateForTest(dir, func() diskspace.Usage { return diskspace.Usage{Size: 48 << 20, Free: 8 << 20} })()
	_, err := WriteFile(filepath.Join(dir, nameOfDay(1)), "site", func(w io.Writer) (bool, error) {
		_, err := io.WriteString(w, "x")
		return true, err
	})
	if left, _ := os.ReadDir(dir); !errors.As(err, new(*diskspace.ReserveError)) || len(left) > 0 {
		t.Errorf("got %v, and the files %v", err, left)
	}
}
