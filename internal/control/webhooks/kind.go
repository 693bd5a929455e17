package webhooks

import "muster.internal/internal/domain/audit"

// SubjectTypes lists the types of the audit log's subjects, sorted. An event's kind is its
// subject type, a dot and its action.
var SubjectTypes = []string{
	"blueprint", "boot-policy", "boot-record", "boot-records", "booter", "budget", "claim", "disk",
	"enrollment-token", "expected-machine", "firmware", "image", "key", "machine", "machine-of", "module",
	"node", "operator", "package", "placement", "power", "provider", "quorum", "quorum-policy", "registration", "rollout", "secret", "shared-identity", "store",
	"webhook", "window",
}

// CheckKinds returns a CodeInvalid problem for a kind that no event has.
func CheckKinds(kinds []string) error {
	for _, kind := range kinds {
		if err := audit.CheckKindPrefix("kinds", kind, SubjectTypes); err != nil {
			return err
		}
	}
	return nil
}
