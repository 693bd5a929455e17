package api_test

import (
	"strings"
	"testing"
	"time"
	_ "time/tzdata"

	"muster.internal/api"
)

func TestParseMaintenanceWindows(t *testing.T) {
	for text, want := range map[string]string{
		"":                                    "",
		"Sat,sun 02:00 4h Europe/Berlin":      "sat,sun 02:00 4h Europe/Berlin",
		"fri-mon,wed 23:30 90m UTC":           "fri,sat,sun,mon,wed 23:30 1h30m UTC",
		"mon 01:00 10m UTC;tue 01:00 10h UTC": "mon 01:00 10m UTC; tue 01:00 10h UTC",
		"sat 02:00 4h":                        "error: must have days, a start, a length and a time zone",
		"saturday 02:00 4h UTC":               `error: "saturday" is not a day`,
		"mon-fri,wed 02:00 4h UTC":            "error: the day wed is given twice",
		"sat 24:00 4h UTC":                    `error: "24:00" is not a start`,
		"sat 02:00 4 UTC":                     `error: "4" is not a length`,
		"sat 02:00 169h UTC":                  "error: from 1m to 168h",
		"sat 02:00 0m UTC":                    "error: from 1m to 168h",
		"sat 02:00 4h Local":                  "error: name the time zone",
	} {
		got, err := api.ParseMaintenanceWindows(text)
		if problem, fails := strings.CutPrefix(want, "error: "); fails {
			if err == nil || !strings.Contains(err.Error(), problem) {
				t.Errorf("%q: got error %v, want %q", text, err, problem)
			}
		} else if err != nil || got.String() != want {
			t.Errorf("%q: got %q, %v; want %q", text, got, err, want)
		}
	}
}

func TestMaintenanceWindowOpenings(t *testing.T) {
	const layout = "2006-01-02 15:04" // in UTC
	for _, c := range []struct{ name, window, now, last, next string }{
		{"at its start", "sat 02:00 4h UTC", "2027-01-02 02:00", "2027-01-02 02:00", "2027-01-09 02:00"},
		{"just before", "sat 02:00 4h UTC", "2027-01-02 01:59", "2026-12-26 02:00", "2027-01-02 02:00"},
		{"another day in its zone", "sat 02:00 4h Asia/Tokyo", "2027-01-01 18:00", "2027-01-01 17:00", "2027-01-08 17:00"},
		{"a skipped start", "sun 02:30 1h Europe/Berlin", "2027-03-28 12:00", "2027-03-28 01:30", "2027-04-04 00:30"},
		{"a skipped start west of UTC", "sun 02:00 1h America/New_York", "2027-03-14 06:30", "2027-03-07 07:00", "2027-03-14 07:00"},
		{"a skipped midnight", "sun 00:00 1h America/Havana", "2027-03-14 04:30", "2027-03-07 05:00", "2027-03-14 05:00"},
		{"a repeated start", "sun 02:30 1h Europe/Berlin", "2027-10-31 00:45", "2027-10-24 00:30", "2027-10-31 01:30"},
	} {
		windows, err := api.ParseMaintenanceWindows(c.window)
		if err != nil {
			t.Fatal(err)
		}
		zone, _ := time.LoadLocation(windows[0].TimeZone)
		now, _ := time.Parse(layout, c.now)
		last, next := windows[0].Openings(zone, now)
		if l, n := last.UTC().Format(layout), next.UTC().Format(layout); l != c.last || n != c.next {
			t.Errorf("%s: opened %s and opens %s, want %s and %s", c.name, l, n, c.last, c.next)
		}
	}
}
