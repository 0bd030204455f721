# The name of a Secret to use instead of the generated one
existingSecret: ""
