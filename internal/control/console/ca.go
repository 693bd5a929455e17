package console

import ()

const caDownloadPath = "/ca.pem"

// serveCA sends the certificate with which an auditor verifies erasure certificates.
func serveCA(r *request) {
	v, err := r.api.Version(r.ctx)
	if err != nil {
		r.writeError(err)
		return
	}
	r.writeDownload("ca.pem", "application/x-pem-file", v.CA)
}
