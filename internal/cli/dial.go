package cli

import "muster.internal/client"

// dial creates a control plane client. It sends no request.
func dial(c connection) (fleet, error) {
	f, err := client.New(c.url, c.token, client.Trust{CA: c.ca, Fingerprint: c.fingerprint})
	if err != nil {
		return nil, usagef("%v", err)
	}
	return f, nil
}
