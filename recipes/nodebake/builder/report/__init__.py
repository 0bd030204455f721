"""report.html: one page that describes a build to the people who approve it."""
