package provider

import (
	"strings"
	"testing"
)

func TestUnescapedPasswordIsNotPrinted(t *testing.T) {
	err := postgresql{url: "postgres://app:x@Tulip@127.0.0.1:1/fleet"}.Revoke(t.Context(), Role{})
	if err == nil || strings.Contains(err.Error(), "Tulip") || !strings.Contains(err.Error(), "percent-encode") {
		t.Errorf("got %v, want advice without the password", err)
	}
}
