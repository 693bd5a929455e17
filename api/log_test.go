package api

import (
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

func TestCleanLogText(t *testing.T) {
	for text, want := range map[string]string{
		"plain\ttext\r\n":                     "plain\ttext",
		"two\r\nlines":                        "two\nlines",
		"\x1b[1;31mred\x1b[0m\x1b[2J":         "red",
		"\x1b]0;title\aa\x1b]52;c;eA==\x1b\\": "a",
		"\x1b]unfinished \x1b[3":              "·]unfinished ·[3",
		"\x1b\x1b[0m[2J":                      "·[2J",
		"over\rwrite\b\x00\x7f":               "over·write···",
		"\u009b2J \u202egnp.exe \xff é":       "·2J ·gnp.exe · é",
	} {
		if got := CleanLogText(text); got != want {
			t.Errorf("CleanLogText(%q) = %q, want %q", text, got, want)
		}
	}
}

func TestLogLineSanitized(t *testing.T) {
	l := LogLine{Source: "a\nb", Priority: "<b>", Message: "x" + strings.Repeat("é", MaxLogMessage)}.Sanitized()
	if l.Source != "a b" || l.Priority != "" || !l.Truncated || len(l.Message) != MaxLogMessage-1 || !utf8.ValidString(l.Message) {
		t.Errorf("got source %q, priority %q, truncated %v, %d bytes", l.Source, l.Priority, l.Truncated, len(l.Message))
	}
	lines := append(slices.Repeat([]string{"old"}, 20), "a\nb", strings.Repeat("x", 400))
	if got := SanitizeLogExcerpt(lines); len(got) != MaxLogExcerptLines || got[8] != "a b" || got[9] != strings.Repeat("x", 300)+"…" {
		t.Errorf("excerpt = %q", got)
	}
}

func TestLogQueryValidate(t *testing.T) {
	for _, q := range []LogQuery{{}, {Unit: "web"}, {Unit: "-.mount"}, {Unit: `getty@a\x2db.service`}, {Container: "db_1"}, {Tail: NoLogTail}, {Tail: MaxLogTail}} {
		if err := q.Validate(); err != nil {
			t.Errorf("%+v: %v", q, err)
		}
	}
	for _, q := range []LogQuery{{Unit: "--file=/etc/shadow"}, {Unit: "a --root b"}, {Unit: "*"}, {Unit: "/bin/sh"}, {Unit: "a\nb"},
		{Container: "../images"}, {Container: "a?b"}, {Unit: "a", Container: "bb"}, {Tail: -2}, {Tail: MaxLogTail + 1}} {
		if err := q.Validate(); !IsCode(err, CodeInvalid) {
			t.Errorf("%+v: got %v, want an invalid request", q, err)
		}
	}
}
