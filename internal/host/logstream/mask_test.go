package logstream

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/testbed/expect"
)

func maskerOf(secret string) *Masker {
	m := new(Masker)
	m.Add(&resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/key", Content: secret, Secret: true}}}})
	return m
}

func TestReformattedSecretIsMasked(t *testing.T) {
	m := maskerOf("correct\thorse  \"battery\" <staple>")
	for message, want := range map[string]string{
		"bad key correct horse \"battery\" <staple>!":         "bad key [secret]!",
		`bad key "correct\thorse  \"battery\" <staple>"`:      `bad key "[secret]"`,
		`"correct\thorse  \"battery\" \u003cstaple\u003e"`:    `"[secret]"`,
		"bad key correct horse … \"battery\" <staple> is set": "bad key [secret] … [secret] is set",
		"…rrect hor…":                           "…[secret]…",
		"the horse is lame … and \x1b[1mfine\n": "the horse is lame … and \x1b[1mfine\n",
	} {
		expect.Equal(t, fmt.Sprintf("Text of %q", message), m.Text(message), want)
	}
}

// Wherever the limits on a tool's output cut a secret, less than minMaskedLength of it remains.
func TestSecretThatIsCutIsMasked(t *testing.T) {
	const secret = "ABCDEFGH IJKLMNOP QRSTUVWX"
	m := maskerOf(secret)
	for _, limit := range []int{100, 4096} {
		for padding := range 700 {
			out := &tool.Tail{Limit: limit}
			fmt.Fprint(out, strings.Repeat("a ", padding/2), secret, strings.Repeat(" z", 350-padding/2), strings.Repeat("z", padding%2))
			got := m.Text(tool.WithOutput(errors.New("exit status 1"), out.WithFirstError()).Error())
			for i := range len(secret) - minMaskedLength + 1 {
				if part := secret[i : i+minMaskedLength]; strings.Contains(got, part) {
					t.Fatalf("with a limit of %d and a padding of %d, the message %q contains %q", limit, padding, got, part)
				}
			}
		}
	}
}

func TestErrorsOfOrdersAndSoftwareAreMasked(t *testing.T) {
	m := maskerOf("hunter2")
	result := func(text string) *api.OrderResult {
		return &api.OrderResult{Error: text, Sources: "hunter2", Check: api.TurnCheck{Requirements: api.Requirements{{Faults: []string{text}}}}}
	}
	poll := api.LinkPoll{Orders: []api.OrderReport{{ID: "waiting"}, {Result: result("key hunter2")}}}
	expect.Equal(t, "the masked result", m.Poll(poll).Orders[1].Result, result("key [secret]"))
	expect.Equal(t, "the original result", poll.Orders[1].Result, result("key hunter2"))

	software := api.Software{SoftwareSummary: api.SoftwareSummary{RefreshError: "cannot fetch https://me:hunter2@mirror"}}
	expect.Equal(t, "the masked error", m.Software(software).RefreshError, "cannot fetch https://me:[secret]@mirror")
}
