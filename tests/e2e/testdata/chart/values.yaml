image: ""
greeting: hello
