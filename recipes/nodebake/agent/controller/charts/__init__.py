"""Install, upgrade and uninstall the releases of helmCharts with Helm."""
